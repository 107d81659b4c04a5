"""Sockets and transports. This is the only package that imports zmq.

The package moves opaque messages and never interprets them.

Between the processes of one node:

    direct_channel.py      One ZMTP stream between two processes, and its parser.
    direct_transport.py    All direct channels of a process, behind one descriptor.
    endpoints.py           The socket paths in a node's directory.
    gcs_stream.py          The unix stream between the GCS process and its node.
    node_sockets.py        The node's ROUTER, and its DEALER for each process.
    relay_sender.py        Delivers messages from remote processes to local ones.
    rpc_stream.py          A process's end of its RPC stream to the node.
    send_buffer.py         An interrupt-safe buffer of unsent bytes.
    tokens.py              The tokens that authenticate the processes of a node.
    unix_stream.py         Length-prefixed messages and descriptors on unix streams.
    zmtp.py                ZeroMQ's wire format.

Between hosts:

    acl.py                 The ACL: the cluster's members and their public keys.
    addresses.py           The TCP addresses that a node binds and advertises.
    connectivity_check.py  Tests ports and keys without joining a cluster.
    curve.py               A member's CURVE keys, and the ZAP handler.
    curve_router.py        An authenticated TCP port, the base of all the ports below.
    topic_sockets.py       The PUB, SUB, PUSH and PULL sockets of a gateway's bridges.
    topic_senders.py       Sends through them, with bounded memory and counted losses.
    pull_relay.py          Keeps a PULL socket from losing the end of a connection.
    gateway_router.py      The port of a gateway, for clients in any language.
    key_files.py           Private, atomic access to the key file.
    link_routes.py         Packets on any connection, directly or through another node.
    listeners.py           Listening sockets that allow key rotation without a disconnect.
    peer_dealers.py        The connections that a node dials.
    peer_inbox.py          The receiving side of the peer links.
    peer_links.py          The sending side of the peer links.
    peer_router.py         The connections that a node accepts.
    resolver.py            Resolves host names in background threads.
    tcp_connections.py     Limits on the connections of a port.
    tcp_probe.py           Checks whether a node's port has closed.
    tickets.py             The single-use tickets of the plain port.
    transfer_ports.py      The sockets that receive chunks of objects.
    transfer_sockets.py    The bulk port and the lanes, which carry chunks of objects.
    versions.py            The package versions that nodes compare.

Between two processes on different nodes:

    link_table.py          Orders their messages over a direct link and the relay.
    resend_log.py          The unacknowledged messages of a link, which the node can resend.
    link_sockets.py        The TLS connections of a process's links.
    link_port.py           The port at which a node accepts links, and its dialling.
    tls.py                 The certificates and TLS sessions of links.
    output_pipes.py        Finds printed lines that a message on a link would overtake.

Kernel helpers:

    fds.py                 Descriptor reserves, and cleanup after a fork.
    poller.py              epoll, and a wait for a single descriptor.
    retry.py               Retries after transient resource errors.
    spin.py                Adaptive polling before a sleep.
    timerfd.py             A timer that can be polled.
    wakeup_fd.py           Wakes a poll from another thread.
"""
