"""Tests of site_links.py."""

import unittest

from site_links import HOME, index_section, replace_links


class SiteLinks(unittest.TestCase):
    def test_a_link_that_leaves_the_site_becomes_a_path(self):
        for link, text in {
            "[the\nchart](../../packaging/chart#top)": "the\nchart (`packaging/chart` in the repository)",
            "[ARCHITECTURE.md](../../ARCHITECTURE.md)": "`ARCHITECTURE.md` (in the repository)",
            "[style](../internals/style.md#words)": "style (`docs/internals/style.md` in the repository)",
        }.items():
            self.assertEqual(replace_links("docs/operators/helm.md", link), text)

    def test_a_link_follows_a_page_to_its_place_in_the_site(self):
        for file, link, path in [
            ("docs/operators/helm.md", "../../SECURITY.md#dependencies", "../SECURITY.md#dependencies"),
            ("docs/README.md", "SUMMARY.md", f"{HOME}#index-of-the-manual"),
            ("SECURITY.md", "docs/operators/helm.md", "operators/helm.md"),
            ("CHANGELOG.md", "SECURITY.md", "SECURITY.md"),
        ]:
            self.assertEqual(replace_links(file, f"[a]({link})"), f"[a]({path})")

    def test_the_index_keeps_its_hints(self):
        index = "# Index\n- [Home](README.md)\n# Part\n- A page: hint\n"
        self.assertEqual(index_section(index), "## Index\n### Part\n- A page: hint\n")

    def test_a_group_of_the_index_is_no_link(self):
        self.assertEqual(index_section("# Index\n- [Group]()\n  - [a](a)\n"), "## Index\n- Group\n  - [a](a)\n")

    def test_other_links_and_code_stay(self):
        for text in ["[a](../monitoring/alerts.yaml)", "[a](#b)", "[a](https://etcd.io)", "```go\nf[T](../../x)\n```"]:
            self.assertEqual(replace_links("docs/operators/helm.md", text), text)
