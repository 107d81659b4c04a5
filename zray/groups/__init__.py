"""Actor groups: a fixed number of actors of one class behind one handle.

A coordinator actor creates the members and replaces dead ones. Calls do not pass through it. Each
process caches a view of the members, and the coordinator invalidates that cache when they change.

Members are ordinary reference-counted actors. A member that has left the group ends when every
process has dropped its view and the member's pending calls have run, so a shrink loses no call.

Files:
    group.py        ActorGroup and its methods: the public API
    views.py        a process's cache of views, and the choice of members from a view
    coordinator.py  the actor that creates, replaces and retires the members
    stored_size.py  the stored size of a durable group, and the checks of a resume
    fan_out.py      sends one call to several actors, also for topics
    reviver.py      the actor that brings a group with durable=True back after a full stop
"""
