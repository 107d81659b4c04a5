"""Nothing calls this hook any more: actors/origins.py has the checksums of stored values."""


def on_put(_ref: object) -> None:
    return
