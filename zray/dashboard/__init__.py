"""The page that shows what runs, and /metrics: what `zray-node dashboard` serves.

What    A process beside a node, which asks it once a second while somebody looks.
Never   changes anything; is imported by what runs tasks: starlette, uvicorn and prometheus-client
        are for it alone (the extra "dashboard").

Map (P = pure machine, S = shell)

    poller.py       S  one round of questions to a node
    view_model.py      P  what the page shows, from what the node has said
    spans.py        P  what ran where, for the task stream
    subscribers.py      S  one round a second for all who look, and none while nobody does
    auth.py        P  who may look: Host, other sites, frames, methods, the token
    metrics.py      S  the same numbers, and those of programs, for Prometheus
    routes.py       S  addresses, headers, files
    server.py      S  port, certificate and token, and the process
    page.html  page.css  page.js   all that a browser gets: nothing is built, or from elsewhere
"""
