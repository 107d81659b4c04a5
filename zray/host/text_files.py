"""Decodes UTF-8 text files, tolerating the byte order marks and no-break spaces of editors."""

import codecs

_NO_BREAK = dict.fromkeys(map(ord, "\u00a0\u202f\u2007"), " ")


def decode_text(data: bytes) -> str:
    """Return a file's text. For another encoding, raise a ValueError that says how to fix it."""
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        raise ValueError("it is in UTF-16: save it as UTF-8")
    try:
        return data.decode("utf-8-sig").translate(_NO_BREAK)
    except UnicodeDecodeError as error:
        line = data[: error.start].count(b"\n") + 1
        raise ValueError(f"line {line} is not in UTF-8: save the file as UTF-8") from None
