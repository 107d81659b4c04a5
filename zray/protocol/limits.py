"""All limits, timeouts and sizes of zray, each with its unit in its name.

Assertions at the end keep the values in proportion. Values that users set are options
(zray/options/table.py).
"""

from zray.protocol import knobs

PROTOCOL_VERSION = 8
"""The newest protocol version of this release. version.py has the rules for older ones."""

OLDEST_PROTOCOL_VERSION = 7
"""The oldest protocol version that this release can use. It is the newest one of release 0.6."""

INLINE_BYTES_MAX = knobs.tunes(64 * 1024)
"""Values up to this size are sent inside messages. Larger ones go to shared memory."""

EAGER_BYTES_MAX = knobs.tunes((4 << 20) + INLINE_BYTES_MAX)
"""Up to this size, an argument or a result that its receiver reads crosses the network in the
message that needs it: 4 MiB of data plus its serialization overhead."""
EAGER_TASK_BYTES_MAX = knobs.tunes(128 * 1024)
"""The same limit for the arguments of a task. The node logs and replicates those as lineage, so an
object is cheaper for larger ones."""
EAGER_WINDOW_BYTES_MAX = knobs.tunes(16 << 20, tiny=256 << 10)
"""The most credit for such results that a caller grants one worker for one function."""
EAGER_RESULTS_BYTES_MAX = knobs.tunes(128 << 20, tiny=256 << 10)
"""A caller's budget for that credit and for the results that it holds, but at most a quarter of
the store's size. Further results are stored as objects."""
EAGER_ARGUMENTS_BYTES_MAX = knobs.tunes(32 << 20, tiny=256 << 10)
"""A caller's budget for such arguments of pending calls. Further ones are stored as objects."""

SLAB_PART_BYTES_MIN = 8 * 1024
"""Larger arguments of a task go into a slab, on a node that is not in a cluster. A task's message
passes through the node and is copied a dozen times; an actor call's is not, and stays inline."""
SLAB_PART_BYTES_MAX = knobs.tunes(256 * 1024)
"""Larger arguments are an object of their own."""
SLAB_BYTES = 4 << 20
"""The size of a slab, but at most 1/64 of the store."""

PIGGYBACK_BYTES_MAX = knobs.tunes(512, tiny=16)
"""A value up to this size is sent along with a nested reference to it, so the reader does not have
to ask the node."""
PIGGYBACK_FIRST_REFS_MAX = knobs.tunes(4, tiny=1)
"""For this many references in a value, an inline value of any size is sent along the first time
that the reference leaves its owner. The node gets a copy too."""
COPIED_VALUE_BYTES_MIN = 2 * 1024
"""A smaller value is always copied into the arguments, however many calls take its reference."""
COPIED_BYTES_MAX = knobs.tunes(32 * 1024, tiny=4096)
"""A larger value moves to shared memory after so many bytes of repeated copies."""
BATCH_TASKS = knobs.tunes(128, tiny=2)
"""The number of tasks in a full batch, which is one message and one queue entry. A worker that runs
a range of the batch receives the arguments of the whole batch."""

BATCH_TASKS_MAX = knobs.tunes(512)
"""The batch size for tasks so short that one worker gets the whole batch. A batch costs three
processes 0.6 ms, which is longer than 128 such tasks take."""

BATCH_BYTES_MAX = knobs.waits(256 * 1024, tiny=64 << 10)
"""A batch is closed early when its arguments reach this size, so that splitting it stays cheap."""

MAP_CHUNK_TASKS = 2048
"""The number of f.map() items in one batch. Even at 0.1 us per item, a map spreads over workers."""

FLUSH_DELAY_US = 2_000
"""The flush delay: the longest time that a partial batch waits for more tasks."""

FLUSH_DELAY_MAX_US = knobs.tunes(8_000)
"""The flush delay in a long stream of submissions. Calls that are slow to submit, such as those
with arrays, would otherwise leave in small batches, each of which wakes four processes."""

QUIET_US = 300
"""A call that follows a pause of this length is sent at once, because no other is likely to
follow."""

RESULT_DELAY_US = 300
"""The longest time that a worker holds a result in order to batch it with others."""

RESULT_DELAY_MAX_US = knobs.tunes(2_400)
"""The same delay in a long stream of results of short tasks."""

REPORT_DELAY_MAX_US = knobs.tunes(10_000)
"""The longest time that a node holds the results of a worker that has further tasks, in order to
send them to another node together with those of other workers."""

SLACK_SHARE = 0.25
"""The share of a worker's backlog for which a node may hold its results, or its next tasks."""

WORKER_BACKLOG_US = 5_000
"""The estimated duration of the tasks that the node queues at one worker, in its basic window."""

REFILL_US_MAX = knobs.tunes(120_000)
"""The estimated duration of the tasks that a worker gets at once from a long queue."""

WORKER_BACKLOG_TASKS_MAX = knobs.waits(4096)
"""The most tasks that a worker gets at once, whatever their estimated duration. The rest wait in
the node's queue."""

TASK_ESTIMATE_US = 500
"""The estimated duration of a function that has not run yet."""

STRAGGLER_TIMES = 4
"""A task is a straggler once it has run this many times longer than is usual for its function."""

STRAGGLER_S = 0.02
"""A task that has run for less time is never a straggler: on a busy host, its completion report can
take this long."""

SPECULATION_SHARE = 0.05
"""The largest share of the total running time that speculative attempts may take."""

SLOW_WORKER_BACKOFF_S = 5.0
"""A worker that was much slower than another worker on the same task gets no tasks for this
long."""

STEAL_TIMEOUT_S = 1.0
"""If a worker has not answered a work stealing request after this time, the node checks whether the
process has been stopped."""

LEASE_IDLE_S = 0.2
"""A caller returns a worker lease that it has not used for this long."""

LEASE_WAIT_S = 0.1
"""If the oldest request for a worker lease makes no progress for this long, the node refuses the
waiting requests, and their tasks go through its queue."""

LEASE_TURN_S = 0.01
"""The time that a caller may keep a leased worker while other work waits: about forty short
calls."""

WORKER_WAKEUP_US = 300
"""The cost of waking another worker. Short tasks stay on one worker until they add up to this."""

LEASED_TASK_US = 4_000
"""Longer tasks are not pipelined to leased workers, because the node's queue adds little to
them."""

LEASED_BACKLOG_US = 20_000
"""The estimated time of the tasks that may be queued at one leased worker."""

LEASED_IN_CLUSTER_US = 2_000
"""The same limit in a cluster, where other nodes can take the rest."""

TICK_S = 0.005
"""How often a submitter checks on tasks that wait for the references nested in their arguments."""

RELEASE_DELAY_S = 0.25
"""An otherwise idle process releases a dropped reference after at most this time."""

BLOCKED_AFTER_S = 0.001
"""A worker that has been blocked in get() for this long releases its CPU. It releases the CPU at
once if it waits for a task of its own that is queued at the node and not known to have started."""

WORKER_IDLE_S = 5.0
"""Idle workers beyond the number of CPUs exit after this time."""

WORKER_START_TIMEOUT_S = 30.0
"""A forked worker that has not sent HELLO within this time is killed and replaced."""

ENVIRONMENT_SETUP_S = 600
"""The timeout for installing the packages of a runtime_env, unless its config sets another."""

ENVIRONMENT_FILES_BYTES_MAX = knobs.raises(500 * 1024 * 1024)
"""The maximum size of one directory or module of a runtime_env."""

SCRIPT_MODULES_BYTES_MAX = knobs.raises(8 * 1024 * 1024)
"""The total size of the source files in the snapshot of a job's modules. A warning names the rest,
which each machine looks for among its own files."""

SCRIPT_MODULES_FILES_MAX = knobs.raises(2_000)
"""The number of source files in the snapshot of a job's modules."""

SCRIPT_SEARCH_ENTRIES_MAX = knobs.raises(20_000)
"""The search for the source files that a driver has not imported ends after this many entries."""

ENVIRONMENT_KEEP_S = knobs.rebuilds(5.0)
"""A node keeps the files of a runtime_env for this long after their last use."""

WORKER_STARTS_FAILED_MAX = knobs.raises(8)
"""A node exits if this many workers in a row die during startup, because it can run nothing."""

WORKERS_MAX = knobs.waits(4000)
"""The maximum number of worker processes on one node, including blocked ones."""

NODE_START_TIMEOUT_S = 60.0
"""The time that zray.init() waits for a new node to be ready. The node may be importing its modules
from a slow disk or a network file system."""

NODE_JOIN_TIMEOUT_S = 10.0
"""A joining node gives up if no member of the cluster has replied within this time."""

NODE_LEASE_S = 12.0
"""The default of the setting `lease_s`, the heartbeat timeout: the GCS declares a node dead that
has not renewed its lease for this long. It covers an outage of 5 s, which TCP's exponential backoff
can turn into a silence of twice that length."""

NODE_LEASE_S_MIN = 2.0
"""The minimum of `lease_s`, and of the time for which a node runs actors without a renewal. A
leader election or a GCS restart must fit into it."""

NODE_GRACE_S = 10.0
"""The default of the setting `grace_s`: a node whose lease has expired keeps its paused actors for
this long while it tries to reach the GCS."""

SHUTDOWN_GRACE_S = 2.0
"""The time that workers get to exit before they are sent SIGKILL."""

GOODBYE_TIMEOUT_S = 2.0
"""An exiting driver stops waiting for the output of its tasks if none arrives for this long."""

RECONCILE_GRACE_S = 0.02
"""After a worker has died, a submitter waits this long for results in flight before it asks the
node which tasks were lost."""

STORE_FULL_WAIT_S = 2.0
"""An allocation waits this long for spilling and releases before it fails."""

CHANNEL_MESSAGE_BYTES_MAX = knobs.raises(256 * 1024 * 1024)
"""The largest message on a control channel or RPC stream. A larger length is a protocol error."""

SOCKET_MESSAGE_BYTES_MAX = knobs.raises(512 * 1024 * 1024)
"""The largest frame that the node's ZeroMQ socket accepts (ZMQ_MAXMSGSIZE)."""

DIRECT_MESSAGE_BYTES_MAX = knobs.raises(512 * 1024 * 1024)
"""The largest frame on a direct channel. A larger one is a protocol error."""

CALLS_BYTES_MAX = knobs.waits(1024 * 1024, tiny=256)
"""The maximum size of the arguments in one CALL, not counting its last call. A larger backlog for
an actor is split into several messages."""

CALLS_MAX = knobs.waits(1024, tiny=2)
"""The maximum number of calls in one CALL and of outcomes in one REPLIES, so that a program which
drives zray from its own event loop can do other work between messages."""

LINK_ID_BYTES = 16
"""The size of a direct link's random id, which is also the ticket for its connection."""
LINKS_RESERVE = 512
"""A process or a node takes no direct link if fewer descriptors than this would be left."""

ENVELOPE_BYTES_MAX = knobs.waits(1024 * 1024, tiny=65 << 10)
"""The largest fragment of a message to a process on another node."""

HELLO_BYTES_MAX = knobs.raises(1024 * 1024)
"""The largest first message of a connection, which arrives before the peer is authenticated."""

HELLO_TIMEOUT_S = 10.0
"""A connection that has not sent HELLO within this time is closed."""

UNNAMED_CONNECTIONS_MAX = knobs.raises(256)
"""The maximum number of connections that have not sent HELLO yet. One more closes the oldest."""

OPTION_BYTES_MAX = knobs.raises(16 * 1024 * 1024)
"""The maximum size of a user's option, name or key. A larger one is rejected before it is sent.
The GCS has a smaller limit for names and keys, `KEY_BYTES_MAX`."""

KV_VALUE_BYTES_MAX = knobs.raises(64 * 1024 * 1024)
"""The maximum size of a value in the key-value table. Larger values belong in the object store."""

IPC_PATH_BYTES_MAX = knobs.raises(107)
"""The longest Unix socket path that every kernel accepts."""

FUNCTION_BYTES_WARN = 10 * 1024 * 1024
"""Exporting code larger than this prints a warning."""

FUNCTION_BYTES_MAX = knobs.raises(100 * 1024 * 1024)
"""Exported code larger than this is rejected: put() the data and pass its reference instead."""

OUTPUT_BACKLOG_BYTES_MAX = knobs.counts(4 * 1024 * 1024)
"""The maximum output buffered for a driver that does not read. Further lines are dropped and
counted."""

LOG_BYTES_MAX = knobs.counts(16 * 1024 * 1024)
"""A long-running node rotates a log file at this size and keeps one older file."""

GENERATOR_BACKLOG_MAX = knobs.waits(64)
"""The default number of items that a generator task may run ahead of its consumer."""
STREAM_STALL_S = 20.0
"""The default of `stall_timeout`. An actor ends a stream with StreamStalledError if its reader has
taken no item, and another call has waited behind it, for this long."""

TOPIC_READ_LEASE_S = 2.0
"""The time for which a node serves its publishers without the GCS. If such a node is unreachable,
subscribe() waits this long."""

TOPIC_BACKLOG_MAX = knobs.counts(50_000)
"""The default number of unanswered messages from one publisher to one subscriber of a topic.
Further ones are dropped and counted, or refused if the subscriber has a journal."""
TOPIC_BACKLOG_BYTES_MAX = knobs.counts(64 * 1024 * 1024)
"""The size of those messages at which further ones are dropped or refused too."""

TOPIC_CONFLATED_BYTES_MAX = knobs.counts(256 * 1024 * 1024)
"""The size of the values that one publisher holds for one subscription with conflate=True."""
ACTOR_BACKLOG_BYTES_MAX = knobs.raises(1 << 30)
"""The maximum size of the inline arguments of one process's pending calls to one actor. Further
calls are rejected. The same size of arguments that were copied into the store causes one warning.
"""

HANDOVER_WAIT_S = 30.0
"""An exiting process waits this long without progress to hand its actor calls over to a node. It
then exits, and a warning counts the calls that are left."""
KEPT_CALLS_BYTES_MAX = knobs.waits(1 << 30, tiny=1024)
"""A node takes no more calls from exiting processes while it keeps this much, not counting the
arguments in its object store. Those processes wait."""

DIRECT_BACKLOG_BYTES_MAX = knobs.waits(64 * 1024 * 1024)
"""The maximum size of the results that a worker buffers for callers that do not read. Beyond it,
the worker starts no task, and no call of those callers (backpressure)."""

DRAIN_INTERVAL_S = 0.1
"""A process that expects results but is not waiting for any reads its sockets at this interval."""

RECEIVE_QUEUE_MESSAGES_MAX = knobs.waits(256, tiny=8)
"""The maximum number of messages from one sender in a receive queue. The rest stay with the
sender."""

REPLY_BACKLOG_BYTES_MAX = knobs.raises(512 * 1024 * 1024)
"""The node disconnects a process that has more unread replies than this."""

CONTROL_BACKLOG_BYTES_MAX = knobs.waits(1024 * 1024, tiny=256)
"""If a control channel has this much unread data, the node skips requests that it will repeat."""

GATEWAY_CALL_BYTES_MAX = knobs.raises(16 * 1024 * 1024)
"""The maximum size of the arguments of one data-only call, as a gateway on another machine sends
them. They are sent inline, never through the bulk port."""

GATEWAY_CLIENT_CALLS_MAX = knobs.raises(1000)
"""The maximum number of pending calls of one gateway client. Further calls are rejected."""

GATEWAY_BACKLOG_BYTES_MAX = knobs.waits(16 * 1024 * 1024)
"""A gateway takes no further result for a client that has this many bytes of unsent replies."""

GATEWAY_UNREAD_BYTES_MAX = knobs.raises(64 * 1024 * 1024)
"""A gateway disconnects a client whose unsent replies, apart from the largest, exceed this. Only a
client that goes on sending calls that the gateway refuses can reach it."""

GATEWAY_STALL_S = 300.0
"""A gateway disconnects a client that has a full backlog and accepts no reply for this long."""

GATEWAY_CALLEES_MAX = knobs.raises(65_536)
"""The maximum number of actors and keys with __zray_disconnect__ that one connection may call."""

GATEWAY_REDEPLOY_S = 5.0
"""After an exported actor has died, calls wait this long for a new actor with its name."""

GATEWAY_BUFFERS_MAX = knobs.raises(4096)
"""The maximum number of numeric arrays in the arguments of one gateway call."""

LINEAGE_BYTES_MAX = knobs.raises(1 << 30)
"""The default cap on the lineage of one job. Beyond it, the node first drops the records that no
object needs, and then those of the oldest objects, which `zray-node status` counts."""

LINEAGE_COPIES = 1
"""The default number of other nodes that keep a replica of a node's lineage."""

LINEAGE_MESSAGE_BYTES_MAX = knobs.waits(256 * 1024, tiny=256)
"""The size of one lineage replication message. The next is sent when this one is acknowledged."""

EVENTS_MAX = knobs.counts(1_000_000)
"""The number of scheduling events that a node keeps. Older ones are dropped and counted."""

EVENTS_DELAY_S = 0.5
"""The longest time before a worker reports the events of work that bypassed the node."""

EVENTS_UNSENT_MAX = knobs.counts(16384, tiny=512)
"""The maximum number of events that a worker buffers between reports. A quarter is reserved for
runs longer than 1 ms. Further events are dropped and counted."""

EVENTS_BATCH_MAX = knobs.waits(512, tiny=2)
"""The maximum number of events in one EVENTS message."""

EVENTS_BATCH_BYTES_MAX = knobs.raises(1024 * 1024)
"""The maximum size of the packed events in one EVENTS message."""

FUNCTIONS_COUNTED_MAX = knobs.counts(1000)
"""The number of functions for which a node keeps statistics. Further ones are counted as
"other"."""

FUNCTION_NAME_CHARACTERS_MAX = knobs.counts(200)
"""The maximum length of a function name in events and statistics."""

USAGE_ROWS_MAX = knobs.waits(32)
"""The maximum number of resource usage rows (of long tasks and actors) in one EVENTS message.
Further rows go into the next message."""

ERROR_KINDS_MAX = knobs.counts(32)
"""The maximum number of distinct errors in one report of a worker. Further ones are only
counted."""

ERRORS_KEPT_MAX = knobs.counts(500, tiny=2)
"""The number of distinct errors that a node remembers. It keeps the latest."""

ERROR_MESSAGE_CHARACTERS_MAX = knobs.counts(1000)
"""The maximum length of a message in the list of errors."""

ERROR_TRACEBACK_BYTES_MAX = knobs.counts(4096)
"""The maximum size of a traceback in the list of errors. The end is kept, because it shows where
the error was raised."""

METRIC_ROWS_MAX = knobs.waits(512)
"""The maximum number of rows in one METRICS message."""

METRIC_SERIES_MAX = knobs.counts(10_000)
"""The number of metric series (a name with its tags) that a node keeps. Further ones are dropped
and counted."""

METRIC_TAGS_MAX = knobs.raises(32)
"""The maximum number of tags of a metric."""

METRIC_TEXT_MAX = knobs.raises(500)
"""The maximum length of a metric's name, description or tag, in characters. A longer name raises
OptionError. Descriptions and tag values are truncated, and a hash keeps their series apart."""

METRIC_BUCKETS_MAX = knobs.raises(200)
"""The maximum number of bucket boundaries of a histogram."""

LINEAGE_UNSENT_MAX = knobs.counts(16384, tiny=8)
"""The maximum number of lineage records that a process buffers until it reports them with its
events. Further submissions are counted, and are missing from `zray-node lineage`."""

LINEAGE_CALLS_MAX = knobs.counts(1024, tiny=2)
"""The part of that buffer for actor calls that take references, and for runs that submit work. A
larger part would slow down every call."""

LINEAGE_BATCH_MAX = knobs.waits(1024, tiny=2)
"""The maximum number of lineage records in one message."""

LINEAGE_RECORD_BYTES_MAX = knobs.counts(4096)
"""The maximum size of one lineage record. References that do not fit are omitted and
counted."""

BUNDLES_MAX = knobs.raises(1000)
"""The maximum number of bundles in a placement group."""

EVENTS_REPLY_S = 0.25
"""A query for events waits at most this long for workers that do not reply."""

SIGTERM_DRAIN_S = 25.0
"""The default time for which a node drains after SIGTERM. Slurm and Kubernetes wait for 30 s."""

JOB_LOG_BYTES_MAX = knobs.counts(4 * 1024 * 1024)
"""The GCS keeps this much of the latest output of each detached job."""

DETACHED_JOBS_KEPT = knobs.counts(100)
"""The number of ended detached jobs that the GCS keeps, with their output."""

UPGRADE_DRAIN_S = 10.0
"""The default of an upgrade's drain_timeout: its longest wait for a running call to finish."""

JOB_CANCEL_GRACE_S = 10.0
"""The time between SIGTERM and SIGKILL for the driver of a cancelled job."""

QUERY_REPLY_S = 2.0
"""A cluster-wide query waits at most this long for a silent node, and then reports it as
missing."""

QUERY_TIMEOUT_S = 30.0
"""The timeout of a whole cluster-wide query, however many pages the replies have."""

QUERIES_MAX = knobs.raises(256)
"""The maximum number of queries that a node has in progress, and of replies that it keeps for other
nodes to fetch."""

QUERY_PAGE_BYTES = 256 * 1024
"""The size of one page of a query reply between nodes."""

QUERY_ROWS_MAX = knobs.counts(100_000)
"""The maximum number of rows in a query reply, whatever limit the caller asked for."""

PROCESS_STATE_S = 0.5
"""A process that has not reported its state within this time is shown as unresponsive."""

PROCESS_STATE_BYTES_MAX = knobs.counts(256 * 1024)
"""The maximum size of a process's state report. Stack traces are truncated to fit."""

STALL_S = 30.0
"""The default of the setting stall_s. An actor is stalled if calls wait, and none has finished for
this long."""

WHY_STEPS_MAX = knobs.counts(64)
"""The maximum number of steps in the output of `why`."""

assert BATCH_BYTES_MAX >= INLINE_BYTES_MAX, "one task must fit into a batch"
assert SOCKET_MESSAGE_BYTES_MAX > BATCH_BYTES_MAX + INLINE_BYTES_MAX
assert BATCH_TASKS <= BATCH_TASKS_MAX <= MAP_CHUNK_TASKS <= WORKER_BACKLOG_TASKS_MAX
assert QUIET_US < FLUSH_DELAY_US < WORKER_BACKLOG_US
assert RESULT_DELAY_US < RESULT_DELAY_MAX_US < WORKER_BACKLOG_US // 2, (
    "a worker would run out of queued tasks"
)
assert EVENTS_BATCH_MAX * 1024 < EVENTS_BATCH_BYTES_MAX, (
    "an event has a name of 200 characters and 100 more bytes"
)
assert EVENTS_BATCH_MAX <= EVENTS_UNSENT_MAX < EVENTS_MAX
assert 2 * LINEAGE_BATCH_MAX * LINEAGE_RECORD_BYTES_MAX < CHANNEL_MESSAGE_BYTES_MAX
assert INLINE_BYTES_MAX < ENVELOPE_BYTES_MAX < DIRECT_MESSAGE_BYTES_MAX
assert CHANNEL_MESSAGE_BYTES_MAX < REPLY_BACKLOG_BYTES_MAX, (
    "a single reply must fit into the backlog"
)
assert EVENTS_REPLY_S < PROCESS_STATE_S < QUERY_REPLY_S < QUERY_TIMEOUT_S
assert RECONCILE_GRACE_S < 0.1, "a lost task is late by at most 100 ms"
assert OPTION_BYTES_MAX < KV_VALUE_BYTES_MAX + OPTION_BYTES_MAX < CHANNEL_MESSAGE_BYTES_MAX
assert FUNCTION_BYTES_WARN < FUNCTION_BYTES_MAX <= CHANNEL_MESSAGE_BYTES_MAX
