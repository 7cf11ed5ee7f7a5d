package packaging

// The part of TestGuides for the languages that have examples only in connecting.md.

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"etch.test/interop/harness"
)

// connectingClient says how to run the examples of one language.
type connectingClient struct {
	language, file string
	// The program of .ci/setup that runs the file.
	runner string
	// The text of the file, with places for the example's imports and for its statements.
	program string
}

var (
	javaClient = connectingClient{"java", "Example.java", "java-with-jetcd", `%s
class Example {
	public static void main(String[] args) throws Exception {
		// The client's threads would keep a failed program running.
		Thread.currentThread().setUncaughtExceptionHandler((thread, e) -> { e.printStackTrace(); System.exit(1); });
		%s
		client.getKVClient().get(ByteSequence.from("shop/greeting".getBytes())).get(60, java.util.concurrent.TimeUnit.SECONDS);
		client.close();
	}
}
`}
	nodeClient = connectingClient{"javascript", "example.js", "node-with-etcd3", `%s
(async () => {
	%s
	await client.get("shop/greeting");
	client.close();
})();
`}
	importLine = regexp.MustCompile(`(?m)^import .*\n`)
)

func (c connectingClient) check(t *testing.T) {
	runner, examples := harness.Installed(t, c.runner), guideExamples(t, c.language)
	command := func(name, port string) []string {
		// Java loads the client's classes during the first call. On a busy machine, that takes longer than the example waits.
		code := strings.NewReplacer(":2379", ":"+port, "(10, SECONDS)", "(60, SECONDS)").Replace(examples[name])
		path := filepath.Join(t.TempDir(), c.file)
		imports := strings.Join(importLine.FindAllString(code, -1), "")
		harness.Fine(t, os.WriteFile(path, fmt.Appendf(nil, c.program, imports, importLine.ReplaceAllString(code, "")), 0o644))
		return []string{runner, path}
	}
	server, client := harness.Etch(t)
	g := &guideRun{t: t, server: server, client: client, command: command("local", fmt.Sprint(server.Port))}
	g.start()
	g.awaitEnd("hello")
	g.awaitValue("shop/greeting", "hello")
	checkSecureConnection(t, c.language, command)
}
