package tools

// `etchctl import` of a directory, with --prefix and with --delete-extra, with etch and with etcd 3.5 to 3.7.

import (
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"etch.test/interop/harness"
)

// directoryOf makes a directory of files, which are given as "path=content".
func directoryOf(t testing.TB, files ...string) string {
	dir := t.TempDir()
	for _, file := range files {
		path, content, _ := strings.Cut(file, "=")
		harness.Fine(t, os.MkdirAll(filepath.Join(dir, filepath.Dir(path)), 0o755))
		harness.File(t, dir, path, content)
	}
	return dir
}

// has wants exactly these keys below a prefix.
func (d desk) has(prefix string, want map[string]string) {
	d.Helper()
	if got := valuesBelow(d, d.server, prefix, 0); !maps.Equal(got, want) {
		d.Fatalf("the keys are %.500q, not %.500q", got, want)
	}
}

const keepEqual = " --prefix app/ --overwrite --delete-extra"

func TestDailyImportOfADirectory(t *testing.T) {
	onAllServers(t, func(d desk) {
		const exact = "\ufeffa\r\n\x00\xff"
		dir := directoryOf(d, "db/host=new\n", "exact="+exact, "empty=", ".git/config=x", "db/.swap=x")
		harness.Fine(d, os.Symlink("db/host", filepath.Join(dir, "link")))
		d.put("app/db/host=old\n", "app/extra\x1b=x", "app0=x", "app=x")
		d.ctl("put app/lock x --ttl 1h", 0, "OK")
		before := d.revision()

		outside, loop := directoryOf(d, "a=1"), directoryOf(d, "a=1")
		harness.Fine(d, os.Symlink(filepath.Join(dir, "exact"), filepath.Join(outside, "link")))
		harness.Fine(d, os.Symlink(".", filepath.Join(loop, "link")))
		hidden, mounted := directoryOf(d, ".env=1"), directoryOf(d, "..data/a=1")
		harness.Fine(d, os.Symlink(".env", filepath.Join(hidden, "link")))
		harness.Fine(d, os.Symlink("..data/a", filepath.Join(mounted, "a")))
		d.ctl("import "+hidden+keepEqual, 1, "to a hidden file")
		d.ctl("import --dry-run "+mounted+keepEqual, 0, "+ app/a\n-")
		d.ctl("import "+outside+keepEqual, 1, "link: the link leads out")
		d.ctl("import "+loop+keepEqual, 1, "contains the link")
		d.ctl("import "+dir+"/missing"+keepEqual, 1, "No such file")
		d.ctl("import "+directoryOf(d, ".git/config=x")+keepEqual, 3, "nothing was deleted")
		d.ctl("import "+directoryOf(d, "a=1", "large="+strings.Repeat("x", 1600_000))+keepEqual, 1, "failed to import app/large")
		for _, flags := range []string{"", " --prefix=", " --prefix app", " --delete-extra", " --delete-extra --prefix app", " --delete-extra --prefix /"} {
			d.ctl("import "+dir+flags, 128, "--prefix")
		}
		d.prints("import --dry-run "+dir+keepEqual, "~ app/db/host\n    @@ -1 +1 @@\n    -old\n    +new\n+ app/empty\n+ app/exact\n+ app/link\n- app/extra\\x1b\n"+
			"Dry run: 3 created, 1 replaced, 1 deleted, 0 equal, 0 left alone.\n1 key(s) are not in the source, but are kept because they have a lease.\n")
		d.ctl("import --dry-run -w json "+dir+keepEqual, 0, `{"action":"delete","key":"app/extra\u001b"}]}`)
		d.ctl("import "+dir+keepEqual, 0, "Done: 3 created, 1 replaced, 1 deleted")
		d.ctl("import "+dir+keepEqual, 0, "Done: 0 created, 0 replaced, 0 deleted, 4 equal")
		d.has("app", map[string]string{"app": "x", "app0": "x", "app/db/host": "new\n", "app/link": "new\n", "app/exact": exact, "app/empty": "", "app/lock": "x"})
		if used := d.revision() - before; used != 1 {
			d.Errorf("the imports have used %d revisions", used)
		}

		// The keys of an empty subdirectory and of a hidden file stay.
		partial := directoryOf(d, "a=1", ".env=x")
		harness.Fine(d, os.Mkdir(filepath.Join(partial, "sub"), 0o755))
		d.put("p/.env=1", "p/sub/k=1")
		d.ctl("import "+partial+" --prefix p/ --delete-extra", 3, "the directory sub is empty")
		harness.RunWithInput(d, d.server, "ctl import - --prefix p/sub/ --delete-extra", d.ctl("export p/", 0, ""), 3, "wider prefix")
		harness.RunWithInput(d, d.server, "ctl import - --prefix p/ --delete-extra", d.ctl("export p/sub/", 0, ""), 3, "narrower prefix")
		harness.Fine(d, os.Remove(filepath.Join(partial, "sub")))
		d.ctl("import "+partial+" --prefix p/ --delete-extra", 0, "1 created, 0 replaced, 1 deleted")
		d.has("p/", map[string]string{"p/.env": "1", "p/a": "1"})

		copyOf := func(prefix, flags string, status int, part string) {
			d.Helper()
			harness.RunWithInput(d, d.server, "ctl import - --prefix copy/ "+flags, d.ctl("export "+prefix, 0, ""), status, part)
		}
		copyOf("app/db/", "", 0, "1 created")
		copyOf("missing/", "--delete-extra", 3, "nothing was deleted")
		copyOf("app/db", "--delete-extra", 3, "ends in /")
		harness.RunWithInput(d, d.server, "ctl import - --prefix copy/", strings.Replace(d.ctl("export app/db/", 0, ""), "app/db/host", "x", 1), 3, "line 2")
		d.has("copy/", map[string]string{"copy/host": "new\n"})

		// A user who may not write all keys writes none.
		harness.WithUsers(d, d.client, "u", "app/db/")
		d.ctl("--user root:r role grant-permission mine read app/ --prefix", 0, "")
		d.ctl("--user u:u import "+directoryOf(d, "db/host=other")+keepEqual, 1, "permission denied")
		d.prints("--user u:u get --raw app/db/host", "new\n")
	})
}

func TestDailyImportBesideOtherClients(t *testing.T) {
	onAllServers(t, func(d desk) {
		files, want := []string{"marked=same"}, map[string]string{"app/marked": "same"}
		for n := range 300 {
			files, want[fmt.Sprint("app/", n)] = append(files, fmt.Sprint(n, "=v")), "v"
		}
		// Too many changes for one transaction: only the changed key is left alone.
		d.put("app/marked=same", "app/extra=old", "app/gone=old")
		d.ctl("import "+directoryOf(d, files...)+keepEqual+d.meanwhile("app/extra", func() { d.put("app/extra=theirs") }), 1, "! app/extra\n- app/gone\nDone: 300 created")
		want["app/extra"] = "theirs"
		d.has("app/", want)

		// Few changes among many keys are one transaction, so a changed key stops all of them.
		files[1], files[300] = "0=mine", "299=mine"
		dir := directoryOf(d, files...)
		d.ctl("import "+dir+keepEqual+d.meanwhile("app/extra", func() { d.put("app/extra=again") }), 1, "another client has changed app/extra")
		d.ctl("import "+dir+" --prefix app/ --overwrite"+d.meanwhile("app/299", func() { d.put("app/299=theirs") }), 1, "another client has changed app/299")
		want["app/extra"], want["app/299"] = "again", "theirs"
		d.has("app/", want)

		// The same change by another client is no conflict.
		before := d.revision()
		d.ctl("import "+dir+" --prefix app/ --overwrite"+d.meanwhile("app/299", func() { d.put("app/299=mine") }), 0, "2 replaced")
		want["app/0"], want["app/299"] = "mine", "mine"
		d.has("app/", want)
		if used := d.revision() - before; used != 2 {
			d.Errorf("%d revisions", used)
		}

		// A change of a key that the import does not write is reported too.
		d.put("two/port=old")
		during := d.meanwhile("two/port", func() { d.put("two/only=theirs") })
		d.ctl("import "+directoryOf(d, "port=new")+" --prefix two/ --overwrite --delete-extra"+during, 1, "differ from the source")
		d.put("two/host=same")
		during = d.meanwhile("two/port", func() { d.put("two/host=theirs") })
		d.ctl("import "+directoryOf(d, "host=same", "port=newer")+" --prefix two/ --overwrite"+during, 1, "differ from the source")
	})
}
