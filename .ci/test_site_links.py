"""Tests of site_links.py."""

import unittest

from site_links import replace_links


class SiteLinks(unittest.TestCase):
    def test_a_link_that_leaves_the_site_becomes_a_path(self):
        for link, text in {
            "[the\nchart](../../packaging/chart#top)": "the\nchart (`packaging/chart` in the repository)",
            "[SECURITY.md](../../SECURITY.md)": "`SECURITY.md` (in the repository)",
            "[index](../SUMMARY.md)": "index (`docs/SUMMARY.md` in the repository)",
            "[style](../internals/style.md#words)": "style (`docs/internals/style.md` in the repository)",
        }.items():
            self.assertEqual(replace_links("operators/helm.md", link), text)

    def test_other_links_and_code_stay(self):
        for text in ["[a](../monitoring/alerts.yaml)", "[a](#b)", "[a](https://etcd.io)", "```go\nf[T](../../x)\n```"]:
            self.assertEqual(replace_links("operators/helm.md", text), text)
