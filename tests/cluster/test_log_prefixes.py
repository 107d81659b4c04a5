"""Tests that thread errors, warnings and logs reach the driver with their task's name.

tests/brokers/processes/test_log_rotation.py covers the log files.
"""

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


def test_thread_errors_warnings_and_logs_are_prefixed_with_the_task_name(place: Place) -> None:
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
