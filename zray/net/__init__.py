"""Sockets: the only package that imports zmq.

What    node_sockets.py (ZeroMQ: the node's one ROUTER, and a DEALER for each process),
        direct_transport.py (the direct ways between processes), direct_channel.py (one of them),
        send_buffer.py (what waits to be written to one), zmtp.py (ZeroMQ's wire format),
        endpoints.py (where processes listen), unix_stream.py (unix streams to the node: lifeline
        and calls), rpc_stream.py (a client's end of one), tokens.py (whom a process of a node
        believes), poller.py (epoll, or what is missing), wakeup_fd.py (an eventfd that ends a
        poll), timerfd.py (a time that does), fds.py (how many are left), retry.py (what the kernel
        refuses for now). Between nodes: curve_router.py (a TCP port that only members reach),
        peer_router.py (the one for messages), transfer_sockets.py (the one for chunks of objects),
        peer_dealers.py (one DEALER a node), curve.py (a member's keys, and ZAP), acl.py (the list
        of all keys), key_files.py (their file), listeners.py (a port whose key changes),
        tcp_connections.py (how many a port takes), addresses.py (what to bind, what to tell
        others), gcs_stream.py (between the GCS process and the head), tcp_probe.py (is somebody
        still there?), connectivity_check.py (would they let us in?), versions.py (of what is
        installed), relay_sender.py (what a node brings to its processes from those of others).
        For clients in any language: gateway_router.py (the port of a gateway).
Never   knows what a message means.
"""
