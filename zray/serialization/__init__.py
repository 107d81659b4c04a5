"""Converts values, code and exceptions to bytes and back. Start with blob.py.

Values:
    blob.py               the byte layout of a value; encode() and decode()
    pickler.py            the fast C pickler for arguments and results
    reducers.py           custom serializers, and zray's subclass of cloudpickle
    contained_refs.py     collects the ObjectRefs inside a value
    arrays.py             numpy arrays and scalars
    tensors.py            PyTorch tensors
    device_memory.py      copies the bytes of tensors to and from a GPU
    enum_members.py       enum members, by name
    definitions.py        new types, weak dictionaries and parsed URLs
    builtin_sentinels.py  keeps the identity of each built-in sentinel
    containers.py         the table of container types, for all walkers of values
    safe_codec.py         a codec without pickle, for clients that may not send code
    plain_values.py       results for a gateway, without the application's classes
    content_hash.py       hashes a value's content, alike in every process
    contents.py           reduces an object to the content that is hashed
    fingerprint_kinds.py  selects the kind of that hash by the cluster version
    lenient_checksum.py   the checksum of a replayed result, which skips the objects of libraries
    routing_keys.py       the keys of KeyedActors and groups, as the same bytes in every process

Code that is pickled by value:
    functions.py          exports a function or class under its digest
    class_cache.py        sends a class once, and then only its digest
    snapshots.py          proves that a cached class has not changed
    class_state.py        sets the attributes of a received class
    set_literals.py       keeps the order of set literals the same in each load
    sentinels.py          preserves the identity of a class's sentinel objects
    closures.py           sends a function's code once, and its variables with each value
    named_code.py         finds the code that a pickle names, without loading it
    closure_tasks.py      runs all closures of one code object as one remote function
    code_objects.py       pickles a code object with the hash of its source text
    sources.py            reads source text, and shows it in the tracebacks of workers
    recompile.py          finds the code of another Python in its source text
    stored_operands.py    reads the names, constants and operators of that code
    stored_conditions.py  compares its jumps with the conditions of the text
    foreign_code.py       the placeholders and the error for such code without a text
    generated_methods.py  generates the methods of dataclasses and the like again
    older_pickles.py      loads the values of an older standard library
    sys_path.py           sends entries that were added to sys.path
    main_module.py        lets plain pickle find by-value code in a worker
    child_processes.py    sends by-value code to the multiprocessing children of a worker
    annotations.py        reads annotations that Python may be unable to evaluate
    annotation_filter.py  removes the parts of annotations that cannot be pickled
    type_statements.py    type aliases and type parameters, with their lazy parts
    library_classes.py    the classes of pydantic and msgspec
    lazy_imports.py       resolves the lazy imports that code uses
    stored_code.py        the code and texts that values name by digest, for journals

The state of an actor:
    instance_state.py     the codec of states and timer arguments, for any version of a class
    stored_names.py       stores classes, functions and methods by name
    bindings.py           the symbol table in which an actor binds those names
    script_catalog.py     sends a script's definitions along with a durable actor's class
    earlier_run.py        marks the handles and topics that an earlier run has stored
    start_hook.py         runs __zray_start__, and finds the transient attributes
    aliasing.py           keeps the views and gradients of arrays and tensors
    source_records.py     the stored form of a module's source
    module_sources.py     records, compares and imports the source of the user's modules

Exceptions and diagnosis:
    exceptions.py         carries a task's exception to its caller
    exception_pickler.py  pickles an exception field by field
    exception_fields.py   copies and formats users' exceptions
    inspect.py            finds the member of a value that cannot be pickled
    unreadable.py         finds the member of a value that cannot be unpickled
"""
