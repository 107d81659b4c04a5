"""The records in which a journal keeps the text of the script and of the user's modules."""

import ast
import hashlib
import os
import warnings
import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from importlib.util import decode_source

from zray.protocol.code_ids import code_hash
from zray.protocol.packing import packb, unpackb

_TAG = b"\0source1"
"""Starts a source among a journal's CODE records, where no pickle can. The digit is its format."""


@dataclass(frozen=True)
class Source:
    """The text of one module. The name has a suffix ":FILE" for a reload or a load by path."""

    name: str
    path: str
    text: bytes

    @cached_property
    def packed(self) -> bytes:
        return _TAG + zlib.compress(packb([self.name, os.fsencode(self.path), self.text]), 1)

    @cached_property
    def digest(self) -> bytes:
        return hashlib.blake2b(self.packed, digest_size=16).digest()

    @cached_property
    def fingerprint(self) -> bytes:
        """The hash of the syntax tree. Parsing is slow, so equal texts are never parsed."""
        try:
            with warnings.catch_warnings(action="ignore"):
                tree = ascii(ast.dump(ast.parse(self.text))).encode()
        except SyntaxError, ValueError, RecursionError:
            tree = self.text
        return hashlib.blake2b(tree, digest_size=16).digest()

    @cached_property
    def text_ids(self) -> tuple[bytes, ...]:
        """The hashes by which a pickled code object may name this text."""
        return (*texts_of(self.text),)

    @property
    def checksum(self) -> str:
        return str(zlib.crc32(self.text))

    def is_same_code(self, other: Source | None) -> bool:
        return other is not None and (
            self.text == other.text or self.fingerprint == other.fingerprint
        )


def as_read(file_content: bytes) -> bytes:
    """Return the text that linecache reads from a file, in UTF-8."""
    try:
        text = decode_source(file_content)
    except SyntaxError, UnicodeError:
        return b""
    return (text.removesuffix("\n") + "\n").encode("utf-8", "surrogatepass")


def texts_of(content: bytes) -> dict[bytes, bytes]:
    """Return a file's content as it is and as linecache reads it, by their hashes."""
    return {code_hash(text): text for text in {content, as_read(content)}}


def sources_in(code: Mapping[bytes, bytes]) -> dict[bytes, Source]:
    """Return the sources among a journal's CODE records, by their digests."""
    found = {}
    for digest, data in code.items():
        if data.startswith(_TAG):
            name, path, text = unpackb(zlib.decompress(data[len(_TAG) :]))
            found[digest] = Source(name, os.fsdecode(path), text)
    return found


def stored_sources(digests: Mapping[str, bytes], code: Mapping[bytes, bytes]) -> dict[str, Source]:
    """Return the sources that a checkpoint names, and those that later calls have imported."""
    found = sources_in(code).items()
    return {each.name: each for digest, each in found if digests.get(each.name, digest) == digest}


def code_version(digests: Mapping[str, bytes], code: Mapping[bytes, bytes]) -> str:
    """Return a short hash of a journal's script and modules, without running them."""
    rows = sorted((name, each.fingerprint) for name, each in stored_sources(digests, code).items())
    return hashlib.blake2b(packb(rows), digest_size=6).hexdigest()
