"""Values, functions and exceptions to bytes and back. No module here does I/O.

Values      blob.py (the byte layout), pickler.py (the picklers), contained_refs.py (contained
refs),
            reducers.py, arrays.py, tensors.py, definitions.py (types that pickle handles badly),
            safe_codec.py (values from clients that may not send code)
Code        functions.py (export by digest), sources.py (source text), sys_path.py,
            main_module.py (lets plain pickle find by-value code in a worker), annotations.py
By value    class_cache.py (classes by digest), snapshots.py (proves them unchanged), snapshots.py,
            class_state.py, sentinels.py, closures.py (functions), closure_tasks.py (closures as
            tasks)
Exceptions  exceptions.py, exception_pickler.py
Diagnosis   inspect.py (what cannot be pickled), unreadable.py (what cannot be unpickled)
Old pickles legacy_pickles.py
"""
