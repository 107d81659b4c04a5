"""Matches paths against gitignore patterns, with the results that git gives.

pathspec translates each pattern. This module adds what pathspec lacks: matching of bytes, POSIX
character classes, and matching of one entry without its descendants.
"""

import os
import re
from collections.abc import Iterable
from typing import NamedTuple

_END = "\0"
"""Ends each pattern and each path, so that `!*/` re-includes a directory but not its files."""
_TOKEN = re.compile(
    r"\\.|\[(?P<negated>[!^]?+)(?P<set>\]?+(?:\[:[^\]]*:\]|\\.|[^\]])*+)\]"
    r"|(?P<stars>\*{3,})|(?P<invalid>[\[\\])",
    re.DOTALL,
)
_SET_ITEM = re.compile(r"\[:([^\]]*):\]|\\?(.)(?:-\\?(.))?", re.DOTALL)
_CLASSES = {
    "alnum": "0-9A-Za-z",
    "alpha": "A-Za-z",
    "blank": " \t",
    "cntrl": "\x01-\x1f\x7f",
    "digit": "0-9",
    "graph": "!-~",
    "lower": "a-z",
    "print": " -~",
    "punct": "!-/:-@[-`{-~",
    "space": " \t\n\r",
    "upper": "A-Z",
    "xdigit": "0-9A-Fa-f",
}


class _Rule(NamedTuple):
    regex: re.Pattern[str]
    ignores: bool
    directories_only: bool


class IgnorePatterns:
    """The patterns of one directory. The last pattern that matches a path decides.

    Args:
        patterns: lines of a .gitignore. As in git, a malformed pattern matches nothing.
    """

    def __init__(self, patterns: Iterable[str]) -> None:
        self._rules = [rule for line in patterns if (rule := _parse_rule(line)) is not None]

    def match(self, path: str, *, is_directory: bool) -> bool | None:
        """Return whether a path is ignored, or None if no pattern matches it.

        The path is relative to the patterns' directory, and the caller has checked its parents.
        """
        text = _bytewise(path) + _END
        for rule in reversed(self._rules):
            if (is_directory or not rule.directories_only) and rule.regex.search(text):
                return rule.ignores
        return None


def _bytewise(text: str) -> str:
    return os.fsencode(text).decode("latin-1")


def _parse_rule(line: str) -> _Rule | None:
    from pathspec.patterns.gitignore.spec import GitIgnoreSpecPattern

    pattern = _bytewise(line).removesuffix("\n").removesuffix("\r").partition(_END)[0]
    pattern = re.sub(r"(?s)(\\.)| +\Z", r"\1", pattern)  # Drops unescaped trailing spaces.
    directories_only = pattern.endswith("/")
    # A trailing ** needs a segment of its own in front of the end marker.
    pattern = re.sub(r"(?<=/)\*\*\Z", "**/*", pattern.removesuffix("/"))
    try:
        regex, ignores = GitIgnoreSpecPattern.pattern_to_regex(
            _TOKEN.sub(_normalize_token, pattern) + _END
        )
    except ValueError:
        return None
    return (
        None if regex is None else _Rule(re.compile(regex, re.S), bool(ignores), directories_only)
    )


def _normalize_token(token: re.Match[str]) -> str:
    """Rewrite a token in a form that pathspec reads as git does. Raises ValueError if malformed."""
    if token["invalid"]:
        raise ValueError("unclosed bracket or trailing backslash")
    if token["set"] is None:
        return {"\\/": "/"}.get(token[0], "**" if token["stars"] else token[0])
    members = _members(token["set"])
    if token["negated"]:
        members = set(map(chr, range(1, 256))) - members
    # "]" is literal only at the start and "-" only at the end. No path contains U+0100, which
    # keeps "!" and "^" from the start.
    middle = "".join(sorted(members - set("]-/")))
    return f"[{']' * (']' in members)}\u0100{middle}{'-' * ('-' in members)}]"


def _members(items: str) -> set[str]:
    members: set[str] = set()
    for item in _SET_ITEM.finditer(items):
        name, first, last = item.groups()
        if name is None:
            members |= {first, *map(chr, range(ord(first), ord(last or first) + 1))}
        elif name in _CLASSES:
            members |= _members(_CLASSES[name])
        else:
            raise ValueError("unknown character class")
    return members
