"""What a task says beside its result is seen at the driver, with the task's name.

What    Threads that fail, warnings and logging, of tasks that share a worker.
Never   looks at files: tests/brokers/processes/test_log_rotation.py does.
"""

from __future__ import annotations

from tests.cluster.nodes import Place

PROGRAM = """
    import logging, os, threading, time, warnings, zray

    zray.init(num_cpus=1)

    @zray.remote
    def starts(path):
        def fails():
            while not os.path.exists(path):
                time.sleep(0.005)
            raise ValueError("in a thread")
        threading.Thread(target=fails).start()
        warnings.warn("look here")

    @zray.remote
    def logs(path):
        logging.error("logged")
        open(path, "w").close()
        while threading.active_count() > before:
            time.sleep(0.005)

    @zray.remote
    def count():
        return threading.active_count()

    before = zray.get(count.remote())
    path = os.path.join(os.getcwd(), "go")
    zray.get(starts.remote(path))
    zray.get(logs.remote(path))
    zray.shutdown()
"""


def test_threads_warnings_and_logs_are_told_with_the_name_of_their_task(place: Place) -> None:
    child = place.launch(PROGRAM, embedded=True)
    _out, said = child.communicate(timeout=30)
    assert child.returncode == 0, said
    names = {}
    for line in said.splitlines():
        label, _end, text = line.partition(") ")
        names[text] = label.strip("(").split(" ")[0]
    assert names["ValueError: in a thread"] == "starts", said
    assert names["ERROR:root:logged"] == "logs", said
    (warned,) = (text for text in names if text.endswith("UserWarning: look here"))
    assert names[warned] == "starts"
    assert "driver0.py:" in warned
