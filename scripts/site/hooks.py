"""MkDocs hooks, which let the pages keep the links that work in the repository."""

import posixpath
import re
from pathlib import Path
from typing import Any

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page
from pygments.formatters import HtmlFormatter

DOCS = Path(__file__).resolve().parents[2] / "docs"
LANGUAGES = {".py": "python", ".c": "c", ".mjs": "js", "": "text"}
EXAMPLES = [
    path.relative_to(DOCS).as_posix()
    for path in sorted((DOCS / "examples").rglob("*.*"))
    if path.suffix in LANGUAGES
]
EXTRA_PAGES = {
    "../README.md": "overview.md",
    "../CHANGELOG.md": "changelog.md",
    "../CONTRIBUTING.md": "contributing.md",
    "../LICENSE": "LICENSE.md",
    **{name: f"{name}.md" for name in EXAMPLES},
}
"""The page of each file that MkDocs would omit or offer as a download, by its path from docs/."""
SOURCES = {page: source for source, page in EXTRA_PAGES.items()}
CODE_OR_LINK = re.compile(r"```.*?```|`[^`\n]*`|\]\((?P<target>[\w./-]+)(?=[)#])", re.DOTALL)


def on_config(config: MkDocsConfig) -> None:
    """Build the navigation from the headings and lists of the table of contents."""
    navigation: list[Any] = [{"Contents": "README.md"}]
    sections = [navigation]
    for line in (DOCS / "README.md").read_text(encoding="utf-8").splitlines():
        if heading := re.match(r"#(#+) (.*)", line):
            sections[len(heading[1]) :] = [[]]
            sections[-2].append({heading[2]: sections[-1]})
        elif link := re.match(r"- \[(.*?)\]\((.*?)\)", line):
            sections[-1].append({link[1]: EXTRA_PAGES.get(link[2], link[2])})
    config.nav = navigation


def on_files(files: Files, config: MkDocsConfig) -> None:
    style = Path(__file__).with_name("site.css").read_text(encoding="utf-8")
    style += HtmlFormatter().get_style_defs(".highlight")
    files.append(File.generated(config, "site.css", content=style))
    for source, page in EXTRA_PAGES.items():
        path = DOCS / source
        text = path.read_text(encoding="utf-8")
        if path.suffix != ".md":
            text = f"# {path.name}\n\n```{LANGUAGES[path.suffix]}\n{text}```\n"
        if download := files.get_file_from_path(source):
            files.remove(download)  # The page's directory takes its name.
        files.append(File.generated(config, page, content=text))


def on_page_markdown(markdown: str, page: Page, **_others: object) -> str:
    """Redirect the links from and to the extra pages."""
    name = page.file.src_uri
    folder = (DOCS / SOURCES.get(name, name)).parent

    def redirect(match: re.Match[str]) -> str:
        if match["target"] is None:
            return match[0]
        target = posixpath.relpath(folder / match["target"], DOCS)
        return "](" + posixpath.relpath(
            DOCS / EXTRA_PAGES.get(target, target), (DOCS / name).parent
        )

    return CODE_OR_LINK.sub(redirect, markdown)
