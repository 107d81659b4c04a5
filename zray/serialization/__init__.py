"""Values, functions and exceptions to bytes and back.

What    collector.py (which ObjectRefs a value contains), blob.py (the one byte layout of a value),
        data.py (values that nobody unpickles, from who may not ship code),
        reducers.py (for types that plain pickle does badly or not at all),
        definitions.py (what programs define beside classes and functions),
        names_of_main.py (found again by plain pickle in a worker),
        sending.py (the picklers that read them),
        arrays.py (those of numpy),
        exceptions.py (what a task raised), exception_pickler.py (all of it that can travel),
        functions.py (code by content hash), import_folders.py (that it needs and nobody knows),
        sources.py (the text that code was made from), own_classes.py (classes that come back),
        own_code.py (those of the program, sent once),
        constants.py (what their code reads and is cheaply compared),
        made_anew.py (functions that a program makes for each call),
        inspect.py (which member of a value cannot be pickled), unreadable.py (or not be rebuilt).
Never   opens a socket or shared memory: it reads and writes the buffers it is handed.
"""
