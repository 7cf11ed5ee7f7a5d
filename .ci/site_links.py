"""An mdBook preprocessor that adds the pages from outside docs/ to the site, and corrects the links.

A link to a file that the site does not contain, such as a source file, works only in the repository. In the site it
becomes its text, followed by the path of the file. TestManualIsWhole checks that the files exist.
"""

import json
import posixpath
import re
import sys
from pathlib import Path
from typing import Any

# A fenced code block, which stays as it is, or a link without a scheme.
BLOCK_OR_LINK = re.compile(r"```.*?```|\[(?P<text>[^\[\]]+)\]\((?P<path>[^):#]+)(?P<anchor>#[^)]*)?\)", re.DOTALL)
HOME = "README.md"
INDEX = "docs/SUMMARY.md"
# The pages at the root of the repository that the site includes, with their titles.
ROOT_PAGES = {"SECURITY.md": "Security", "CHANGELOG.md": "Changelog"}


def site_path(file: str) -> str | None:
    """Returns the path in the site of a file of the repository, or None if the site does not contain the file."""
    if file == INDEX:
        return HOME
    if file in ROOT_PAGES or (file.startswith("docs/") and not file.startswith("docs/internals/")):
        return file.removeprefix("docs/")
    return None


def replace_links(file: str, content: str) -> str:
    """Returns the content of a page with the links that it needs in the site. `file` is its path in the repository."""
    directory = posixpath.dirname(file)

    def replace(found: re.Match[str]) -> str:
        if found["path"] is None:
            return found[0]
        target = posixpath.normpath(posixpath.join(directory, found["path"]))
        if page := site_path(target):
            path = posixpath.relpath(page, posixpath.dirname(file.removeprefix("docs/")) or ".")
            anchor = found["anchor"] or ("#index-of-the-manual" if target == INDEX else "")
            return f"[{found['text']}]({path}{anchor})"
        if found["text"].strip("`") in (target, posixpath.basename(target)):
            return f"`{target}` (in the repository)"
        return f"{found['text']} (`{target}` in the repository)"

    return BLOCK_OR_LINK.sub(replace, content)


def index_section(index: str) -> str:
    """Returns the index as a section of the home page, because mdBook's sidebar drops the hints after the links."""
    without_home = re.sub(rf"^- .*\]\({HOME}\)\n", "", index, flags=re.MULTILINE)
    # An entry without a page only groups other entries.
    linked = re.sub(r"\[([^]]+)\]\(\)", r"\1", without_home)
    return re.sub("^# ", "### ", linked, flags=re.MULTILINE).removeprefix("#")


def replace_in_chapters(root: Path, items: list[Any]) -> None:
    for item in items:
        if isinstance(item, dict) and "Chapter" in item:
            chapter = item["Chapter"]
            if chapter["path"] == HOME:
                chapter["content"] += "\n" + index_section((root / INDEX).read_text("utf-8"))
            chapter["content"] = replace_links(f"docs/{chapter['path']}", chapter["content"])
            replace_in_chapters(root, chapter["sub_items"])


def root_chapter(root: Path, file: str, title: str) -> dict[str, Any]:
    content = replace_links(file, (root / file).read_text("utf-8"))
    return {"Chapter": {"name": title, "content": content, "path": file, "sub_items": [], "parent_names": []}}


# mdBook first asks with the argument `supports` whether the preprocessor works with a renderer. Status 0 means yes.
if __name__ == "__main__" and len(sys.argv) == 1:
    context, book = json.load(sys.stdin)
    repository = Path(context["root"])
    replace_in_chapters(repository, book["items"])
    book["items"] += [{"PartTitle": "The project"}, *(root_chapter(repository, *page) for page in ROOT_PAGES.items())]
    json.dump(book, sys.stdout)
