"""The web dashboard and the /metrics endpoint, which `zray-node dashboard` serves.

The dashboard is a separate, read-only process. It polls a node once a second while a browser is
connected. Only this package imports starlette, uvicorn and prometheus-client (the extra
"dashboard").

Files (P = pure state machine, S = does I/O):

    actor_queries.py  S  Searches actors, and queries the view of one actor.
    auth.py           P  Authorizes requests by host, method, origin and token.
    metrics.py        S  Built-in and user metrics for Prometheus.
    poller.py         S  Queries a node for everything that the dashboard shows.
    routes.py         S  The HTTP routes.
    server.py         S  The port, the certificate, the token and the server loop.
    spans.py          P  The recent task runs, for the task stream.
    subscribers.py    S  Broadcasts updates to the connected browsers.
    view_model.py     P  Turns query results into the dashboard's sections.

page.html, page.css, page.js and actors.js are the whole front end. It has no build step and loads
nothing from other sites.
"""
