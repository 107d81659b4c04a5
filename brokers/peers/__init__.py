"""Other nodes: who is a member, who may say what, and what is passed on between processes.

What    The links themselves, their keys and their sockets are zray/net/peer_dealers.py.
Never   obeys a message: that falls to the room whose subject it is.

Files (P = pure state machine, S = does I/O):

    members.py            S  who is there, and the way to each
    membership.py         P  who is a member: the GCS's table, the links, this node's own lease
    successors.py         P  who answers for the ids of a node that may be dead
    deferred_messages.py  P  what successors say before this node knows of their office
    rejections.py         S  who is not let in, by us or by others, and why
    acl_sync.py           S  which keys count, told from the head to all
    validation.py         P  what another node, or the node of a driver elsewhere, may say to this
    authorization.py      P  what processes of clients and gateways may say to processes here; to a
    relay.py              S  what processes of two nodes say to each other, passed on
    lineage_barrier.py    P  what waits until the lineage behind its references is copied
    backpressure.py       P  which processes here do not keep up, and who was told
    gateway_calls.py      S  what gateways' processes say, opened before it is brought on
"""
