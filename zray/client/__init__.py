"""The I/O layer of a driver or worker process, around the state machine in zray/session.

CoreWorker (core_worker.py) assembles these parts. Each one is given only those above it here:

    hooks.py               callbacks into the code that executes tasks and actors
    connection.py          the sockets, the locks and the session; failure and shutdown
    timers.py              deadlines of background work, and the flush timer
    requests.py            requests that await a reply
    sender.py              flushes the session's outbox
    receiver.py            reads messages in the thread that waits for them
    rpc.py                 request and reply with the node
    direct_links.py        takes the connections to processes of other nodes
    object_waiter.py       waits until objects are ready
    store_client.py        writes and reads values in the node's shared memory
    get.py                 get()
    function_table.py      exports and fetches code
    code_holders.py        finds the code that this process still needs
    lineage_reporter.py    reports lineage that the node cannot see
    metrics.py             buffers the user's metrics
    deferred_calls.py      queues the calls that finalizers and signal handlers make
    slab.py                one shared object for the mid-sized arguments of many calls
    deadlines.py           fails and cancels submissions at their deadlines
    call_timers.py         sends actor calls later, or periodically
    task_client.py         submits and cancels tasks
    name_lookup.py         finds a named actor
    resolver.py            the route of each address, and the lookups for it
    actor_client.py        creates, calls and kills actors
    last_checkpoints.py    has a job's durable actors write a checkpoint at its end
    handover.py            hands unanswered calls over to a node at the exit
    reclaim.py             gives memory and leased workers back to the node
    periodic.py            the work that timers trigger
    io_thread.py           the background thread

Used by those parts, or built on them:

    global_state.py        init(), shutdown() and the core worker of this process
    kv_table.py            one namespace of the GCS's key-value table
    method_signature.py    checks the arguments of actor calls in the caller
    dynamic_returns.py     generators with num_returns="dynamic" or 1
    ray_ids.py             Ray's id classes
    placeholders.py        resolves references that were returned before their calls were made
    prepared_calls.py      encodes the call of a timer
    leader_follower.py     the threads that wait while another one reads
    buffer_pool.py         extents of shared memory that this process may write to
    arguments.py           encodes the arguments of a call
    maps.py                encodes the items of a map
    data_calls.py          encodes arguments as plain data, without pickles
    gateway.py             the restricted CoreWorker of a gateway's key
    wait.py                wait()
    asyncio_futures.py     `await ref`
    thread_futures.py      ref.future()
    placement_groups.py    resolves the placement group of a submission
    runtime_env.py         turns a runtime_env into environment variables
    runtime_env_upload.py  uploads its directories, modules and requirements
    script_modules.py      keeps a job's workers on the driver's version of the user's modules
    module_snapshot.py     packs those modules
    own_modules.py         finds them among the imported ones, and inspects the code that they run
    job_state.py           the settings of the job that a process submits for
    task_context.py        the task or call that a thread is running
    driver_logs.py         prints the output of workers in the driver
    progress.py            shows their progress bars
    console.py             writes to stdout and stderr from zray's own threads
    unhandled_errors.py    prints errors that were never retrieved
    debug_state.py         describes this process for the state API
"""
