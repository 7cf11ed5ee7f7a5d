"""An mdBook preprocessor for links to files that the site does not contain, such as source files.

In the repository these links work. In the site each one becomes its text, followed by the path of the file.
TestManualIsWhole checks that the files exist.
"""

import json
import posixpath
import re
import sys
from typing import Any

# A fenced code block, which stays as it is, or a link without a scheme.
BLOCK_OR_LINK = re.compile(r"```.*?```|\[(?P<text>[^\[\]]+)\]\((?P<path>[^):#]+)(?:#[^)]*)?\)", re.DOTALL)


def replace_links(page: str, content: str) -> str:
    """Returns the content of a page, whose path is relative to docs/, without the links that leave the site."""

    def replace(found: re.Match[str]) -> str:
        if found["path"] is None:
            return found[0]
        target = posixpath.normpath(posixpath.join("docs", posixpath.dirname(page), found["path"]))
        # mdBook makes the sidebar from SUMMARY.md, but no page. That index does not list the internals.
        if target.startswith("docs/") and not target.startswith(("docs/SUMMARY.md", "docs/internals/")):
            return found[0]
        if found["text"].strip("`") in (target, posixpath.basename(target)):
            return f"`{target}` (in the repository)"
        return f"{found['text']} (`{target}` in the repository)"

    return BLOCK_OR_LINK.sub(replace, content)


def replace_in_chapters(items: list[Any]) -> None:
    for item in items:
        if isinstance(item, dict) and "Chapter" in item:
            chapter = item["Chapter"]
            chapter["content"] = replace_links(chapter["path"], chapter["content"])
            replace_in_chapters(chapter["sub_items"])


# mdBook first asks with the argument `supports` whether the preprocessor works with a renderer. Status 0 means yes.
if __name__ == "__main__" and len(sys.argv) == 1:
    _, book = json.load(sys.stdin)
    replace_in_chapters(book["items"])
    json.dump(book, sys.stdout)
