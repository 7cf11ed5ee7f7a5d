package packaging

// The checks of TestManualIsWhole for the manual's index, for links between pages, and for the pages that other files
// name.

import (
	"bytes"
	"fmt"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"etch.test/interop/harness"
)

const (
	manualIndex    = "docs/SUMMARY.md"
	internalsIndex = "CONTRIBUTING.md"
)

var (
	codeBlock = regexp.MustCompile("(?ms)^ *```.*?^ *```$")
	// A link without a scheme: its path and its anchor.
	pageLink = regexp.MustCompile(`\]\(([^):#]*)(?:#([^)]*))?\)`)
	// A Markdown file or another file of the manual, as running text names it: its path and its anchor.
	namedPage = regexp.MustCompile(`([\w:./-]*(?:\w\.md|\bdocs/[\w/-]+\.(?:yaml|json|png|svg)))\b(?:#([\w-]+))?`)
)

// sourceTree has the contents of the repository's files by their paths. Binary files are empty.
type sourceTree map[string]string

func readSourceTree(t *testing.T) sourceTree {
	tree := sourceTree{}
	harness.Fine(t, fs.WalkDir(os.DirFS(harness.Repository), ".", func(name string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.IsDir() && slices.Contains([]string{".git", "target", "node_modules", "corpus"}, entry.Name()):
			return fs.SkipDir
		case !entry.Type().IsRegular():
			return nil
		}
		content, err := os.ReadFile(filepath.Join(harness.Repository, name))
		if bytes.IndexByte(content, 0) >= 0 {
			content = nil
		}
		tree[name] = string(content)
		return err
	}))
	return tree
}

// brokenReferences describes each page that the index lacks, and each link or mention of a page that leads nowhere.
func (tree sourceTree) brokenReferences() (problems []string) {
	report := func(format string, args ...any) { problems = append(problems, fmt.Sprintf(format, args...)) }
	for name, text := range tree {
		if path.Ext(name) == ".md" {
			index := manualIndex
			page, isInManual := strings.CutPrefix(name, "docs/")
			if strings.HasPrefix(page, "internals/") {
				index, page = internalsIndex, name
			}
			if isInManual && name != index && !strings.Contains(tree[index], "]("+page+")") {
				report("%s has no line in %s", name, index)
			}
			for _, link := range pageLink.FindAllStringSubmatch(codeBlock.ReplaceAllString(text, ""), -1) {
				target := name
				if link[1] != "" {
					target = path.Join(path.Dir(name), link[1])
				}
				if !tree.has(target, link[2]) {
					report("%s has a broken link: %s", name, link[0][1:])
				}
			}
			text = pageLink.ReplaceAllString(text, "")
		}
		for line := range strings.Lines(text) {
			// The regular expression is too slow for all lines of the repository.
			if !strings.Contains(line, ".md") && !strings.Contains(line, "docs/") {
				continue
			}
			for _, mention := range namedPage.FindAllStringSubmatch(line, -1) {
				if !strings.Contains(mention[1], "://") && !tree.hasMentioned(mention[1], mention[2]) {
					report("%s names a page or heading that does not exist: %s", name, mention[0])
				}
			}
		}
	}
	slices.Sort(problems)
	return problems
}

// has reports whether a file or directory exists, and has the heading, if one is given.
func (tree sourceTree) has(target, heading string) bool {
	if text, isFile := tree[target]; isFile {
		return heading == "" || slices.Contains(headingAnchors(text), heading)
	}
	for name := range tree {
		if strings.HasPrefix(name, target+"/") {
			return heading == ""
		}
	}
	return false
}

// hasMentioned is like has, for a path that may lack its first directories or may be that of an installed copy.
func (tree sourceTree) hasMentioned(mention, heading string) bool {
	if start := strings.Index(mention, "docs/"); start >= 0 {
		return tree.has(mention[start:], heading)
	}
	ending := "/" + strings.TrimLeft(strings.TrimPrefix(mention, "/usr/share/doc/etch"), "./")
	for name := range tree {
		if strings.HasSuffix("/"+name, ending) && tree.has(name, heading) {
			return true
		}
	}
	return false
}

// headingAnchors names the headings of a page as links do. A repeated heading gets a number.
func headingAnchors(page string) (all []string) {
	seen := map[string]int{}
	for line := range strings.Lines(codeBlock.ReplaceAllString(page, "")) {
		if !strings.HasPrefix(line, "#") {
			continue
		}
		name := anchor(line)
		if seen[name]++; seen[name] > 1 {
			name = fmt.Sprintf("%s-%d", name, seen[name]-1)
		}
		all = append(all, name)
	}
	return all
}
