"""Tests the widths of the tables of `status` and `list`."""

from zray.cli.tables import Column, print_table

ID = "0123456789abcdef" * 2


def test_a_narrow_terminal_folds_texts_but_no_id(monkeypatch, capsys):
    monkeypatch.setenv("COLUMNS", "30")
    print_table([Column("id", [ID], is_whole=True), Column("name", ["x" * 50])])
    output = capsys.readouterr().out
    assert ID in output
    assert output.count("x") == 50


def test_an_address_that_cannot_fit_is_folded_and_not_cut(monkeypatch, capsys):
    monkeypatch.setenv("COLUMNS", "200")
    print_table([Column("id", [ID], is_whole=True), Column("address", ["x" * 90], is_whole=True)])
    output = capsys.readouterr().out
    assert ID in output
    assert output.count("x") == 90
    assert max(map(len, output.splitlines())) <= 100
