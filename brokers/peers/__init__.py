"""The other nodes: membership, validation of their messages, and relaying between processes.

The peer links themselves, with their keys and sockets, are in zray/net/peer_dealers.py and
zray/net/peer_router.py.

Files (P = pure state machine, S = does I/O):
    members.py            S  the linked nodes, with messages, requests and their handlers
    dispatch.py           S  passes each incoming message to its handler
    membership.py         P  follows the GCS node table and this node's own lease
    successors.py         P  resolves the owner node of an id across failovers
    deferred_messages.py  P  buffers a successor's messages until the GCS confirms the failover
    rejections.py         S  rejected handshakes in both directions, and banned peers
    acl_sync.py           S  distributes the key list to clients and gateways
    validation.py         P  validates and authorizes the messages of other nodes
    authorization.py      P  restricts what the processes of clients and gateways may send
    relay.py              S  relays messages between the processes of two nodes
    direct_links.py       S  sets up, watches and ends the direct links of such processes
    fan_in.py             P  lets the replies to a fan-out of calls share a packet
    borrow_barrier.py     P  delays messages until borrowed references are acknowledged
    lineage_barrier.py    P  holds messages back until their references' lineage is replicated
    backpressure.py       P  backpressure on remote callers of a slow local process
    gateway_calls.py      S  reassembles and inspects a gateway's messages before relaying them
"""
