"""Safety against KeyboardInterrupt and re-entrancy. This docstring is the whole design.

The problem
-----------
zray runs inside the user's threads, and Python can run foreign code between any two bytecodes:

1. An asynchronous exception, here called an interrupt: KeyboardInterrupt, a signal handler that
   raises (a time limit), or a debugger's trace function. The program may catch it and go on using
   zray, so no message may be lost or sent twice, and no lock may stay held.
2. Re-entry: a finalizer or a signal handler calls zray while the same thread is already inside
   zray, with the session half updated.

What does not work
------------------
- Deferring the exception while zray's frames run, as trio does, needs a SIGINT handler of our own.
  zray is a guest in the program: its handlers must run when they would without zray, and any of
  them may raise. That approach also does nothing about finalizers.
- Blocking signals costs two system calls for each operation, and Python still runs the handler if
  another thread receives the signal.
- Doing all the work in a background thread costs a thread switch for each call, which is more than
  the call itself.

The solution
------------
For interrupts, three rules:

- Steps that must happen together are written as functions implemented in C and run by atomically()
  (atomic.py), with no bytecode between them. A message leaves its queue in the step that sends it.
- Longer updates can be repeated. The code writes the new state first and removes the pending item
  last. If an exception leaves the session's lock, the lock calls the session's repair method before
  any other thread can enter (locks.py).
- An interrupt can arrive between acquire() and the `try` that releases the lock. Every lock
  therefore knows its owner, and every entry point calls Connection.after_interrupt() when an
  exception leaves it (the decorator `interrupt_safe`). That releases what the thread still holds
  and wakes the I/O thread, which completes the operation.

For re-entry, two:

- A finalizer of zray's own only appends to a deque. The next flush releases the reference.
- If an entry point finds that its thread already holds a lock, it inspects the stack
  (reentrancy.py) to tell a re-entry from a leaked lock. On a re-entry, an operation that can return
  a placeholder (.remote(), put()) is deferred to another thread (zray/client/deferred_calls.py),
  and one that must wait raises ReentrantWaitError.

The tests raise an exception, and run a finalizer, at each line that zray executes during a call
(test_interrupted.py).

    atomic.py      runs several steps with no bytecode between them
    locks.py       locks that know their owner, and one that repairs the state it guards
    reentrancy.py  detects a re-entry from the stack
"""
