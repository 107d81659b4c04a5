"""Tests the options at the end of a target, against the standard library's encoding of URLs."""

import json
from urllib.parse import quote, urlencode

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zray.errors import OptionError
from zray.gateway.exports import split_options

TEXTS = st.lists(st.text() | st.sampled_from([*"?&=[]%+.", "?timeout=1", "&request_id=a"]))


@given(
    key=st.none() | TEXTS.map("".join),
    options=st.fixed_dictionaries(
        {},
        optional={"timeout": st.floats(0.001, 1e9), "request_id": TEXTS.map("".join).filter(bool)},
    ),
    is_reversed=st.booleans(),
)
def test_any_key_and_any_encoded_options_come_apart(key, options, is_reversed):
    name = "shop.sell" if key is None else f"shop[{json.dumps(key)}].sell"
    query = urlencode(sorted(options.items(), reverse=is_reversed), quote_via=quote)
    target = f"{name}?{query}" if query else name
    expected = options.get("timeout"), options.get("request_id")
    assert split_options(target.encode()) == (name.encode(), expected)


@pytest.mark.parametrize("text", ["a+b", "YQ==", "a.b/c", "why?", "100%", "é"])
def test_common_ids_need_no_encoding(text):
    assert split_options(f"a[1].b?request_id={text}".encode()) == (b"a[1].b", (None, text))


def test_a_question_mark_in_a_name_begins_no_options():
    assert split_options(b"who?.ask") == (b"who?.ask", (None, None))
    assert split_options(b"who?.ask?timeout=2") == (b"who?.ask", (2, None))


@pytest.mark.parametrize(
    ("query", "message"),
    [
        (b"request_id=", "not empty"),
        (b"request_id=%ff", "UTF-8"),
        (b"request_id=\xff", "UTF-8"),
        (b"request_id=a&request_id=b", "'request_id' is unknown or repeated"),
        (b"timeout=1&timeout=1", "'timeout' is unknown or repeated"),
        (b"request_id=a&b", "'b' is unknown or repeated"),
        (b"timeout=1&requestid=a", "'requestid' is unknown or repeated"),
        (b"request_id=a&timeout=soon", "timeout=soon"),
        (b"timeout=1?request_id=a", "give seconds"),
        (b"request_id=a?timeout=1", "join the options with &"),
    ],
)
def test_an_invalid_option_is_refused_by_name(query, message):
    with pytest.raises(OptionError, match=message):
        split_options(b"a[1].b?" + query)
