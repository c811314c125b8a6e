package main

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"time"
)

const commandPatience = 10 * time.Second

type command struct {
	line  string
	input string
	// For a command that doesn't exit: it is stopped after this many lines.
	lines int
	// The lines come in any order.
	anyOrder bool
}

// In this order, on a new server. `@0` is the first lease that was granted on the server, and so on.
var list = []command{
	{line: "put foo bar"},
	{line: "put foo bar2 --prev-kv"},
	{line: "put foo1 x"},
	{line: "put foo2", input: "from the input"},
	{line: "put foo --ignore-value"},
	{line: "put missing --ignore-value"},
	{line: "put foo y --lease=1234"},
	{line: "get foo"},
	{line: "get foo --print-value-only"},
	{line: "get foo --prefix --keys-only"},
	{line: "get foo --prefix --count-only -w fields"},
	{line: "get foo --prefix -w fields"},
	{line: "get foo --prefix -w json"},
	{line: "get foo --prefix --sort-by=MODIFY --order=DESCEND --limit 2"},
	{line: "get foo --rev=2"},
	{line: "get foo --rev=99"},
	{line: "get foo foo2"},
	{line: "get --from-key foo1"},
	{line: "get missing"},
	{line: "del foo1 --prev-kv"},
	{line: "del missing"},
	{line: "txn", input: "mod(\"foo\") > \"0\"\n\nput foo \"in txn\"\nget foo\n\nput foo no\n\n"},
	{line: "txn", input: "value(\"foo\") = \"no\"\n\nput foo x\n\ndel foo\nget foo\n\n"},
	{line: "txn", input: "\nput a 1\nput a 2\n\n\n"},
	{line: "watch foo --rev=1", lines: 15},
	{line: "watch foo --prefix --rev=2 --prev-kv -w json", lines: 3},
	{line: "watch -i", input: "watch foo --rev=1\nwatch foo2 --rev=1\n", lines: 18, anyOrder: true},
	{line: "compaction 4"},
	{line: "compaction 4"},
	{line: "compaction 99"},
	{line: "compaction 5 --physical"},
	{line: "get foo --rev=2"},
	{line: "watch foo --rev=2"},
	{line: "lease grant 1000"},
	{line: "put leased x --lease=@0"},
	{line: "lease timetolive @0"},
	{line: "lease timetolive @0 --keys"},
	{line: "lease keep-alive --once @0"},
	{line: "lease keep-alive @0", lines: 1},
	{line: "lease list"},
	{line: "lease revoke @0"},
	{line: "lease revoke @0"},
	{line: "lease timetolive @0"},
	{line: "lease keep-alive --once @0"},
	{line: "get leased"},
	{line: "lock mine echo locked"},
	{line: "lock mine", lines: 1},
	{line: "elect who me", lines: 2},
	{line: "endpoint health"},
	{line: "endpoint status"},
	{line: "endpoint hashkv"},
	{line: "member list"},
	{line: "alarm list"},
	{line: "alarm disarm"},
	{line: "defrag"},
	{line: "auth status"},
	{line: "auth enable"},
	{line: "role add red"},
	{line: "role add red"},
	{line: "role grant-permission red readwrite foo"},
	{line: "role grant-permission red --prefix=true read dir/"},
	{line: "role grant-permission red --from-key=true write z"},
	{line: "role grant-permission missing read foo"},
	{line: "role get red"},
	{line: "role list"},
	{line: "user add root:pw"},
	{line: "user add ann:pw"},
	{line: "user add bob --no-password"},
	{line: "user add ann:pw"},
	{line: "user grant-role ann red"},
	{line: "user grant-role ann blue"},
	{line: "user grant-role root root"},
	{line: "user get ann"},
	{line: "user get ann --detail"},
	{line: "user list"},
	{line: "auth enable"},
	{line: "put foo x"},
	{line: "--user ann:pw put foo x"},
	{line: "--user ann:pw put other x"},
	{line: "--user ann:wrong put foo x"},
	{line: "--user ann:pw get dir/ --prefix"},
	{line: "--user ann:pw get dir --prefix"},
	{line: "--user ann:pw user list"},
	{line: "--user ann:pw watch foo --rev=11", lines: 3},
	{line: "--user ann:pw watch other"},
	{line: "--user root:pw user passwd ann --interactive=false", input: "new\n"},
	{line: "--user ann:new get foo"},
	{line: "--user root:pw role revoke-permission red foo"},
	{line: "--user root:pw role get red"},
	{line: "--user root:pw user revoke-role ann red"},
	{line: "--user root:pw user delete ann"},
	{line: "--user root:pw role delete red"},
	{line: "--user root:pw user delete root"},
	{line: "--user root:pw auth status"},
	{line: "--user root:pw auth disable"},
	{line: "user list"},
}

// Values that differ between any two clusters: ids, times, sizes and addresses.
var replacements = []struct {
	pattern *regexp.Regexp
	with    string
}{
	{regexp.MustCompile(`(?m)^\{"level".*\n`), ""}, // the client's log
	{regexp.MustCompile(`127\.0\.0\.1:\d+`), "ADDRESS"},
	{regexp.MustCompile(`\d+(\.\d+)?(ms|µs|s)\b`), "TIME"},
	{regexp.MustCompile(`"(cluster_id|member_id|raft_term)":\d+`), `"$1":N`},
	{regexp.MustCompile(`"(ClusterID|MemberID|RaftTerm)" : \d+`), `"$1" : N`},
	{regexp.MustCompile(`(?m)^ADDRESS, \d+, (\d+)$`), "ADDRESS, HASH, $1"},
	{regexp.MustCompile(`\b[0-9a-f]{10,16}\b`), "ID"},
	{regexp.MustCompile(`remaining\(\d+s\)`), "remaining"},
	{regexp.MustCompile(`\d+(\.\d+)? ([kMGE]?B|%)|\d+%`), "SIZE"},
	{regexp.MustCompile(`(true|false), \d+, \d+, \d+,`), "$1, TERM, INDEX, INDEX,"},
	{regexp.MustCompile(`(?m)^\w+, started, [\w-]+,`), "ID, started, NAME,"},
	{regexp.MustCompile(`ADDRESS, [0-9a-f]+, 3`), "ADDRESS, ID, 3"},
}

func commands(addresses [2]string, etcdctl string) (differences int) {
	leases := [2][]string{}
	for _, command := range list {
		var printed, raw [2]string
		for at, address := range addresses {
			line := command.line
			for number, lease := range leases[at] {
				line = strings.ReplaceAll(line, fmt.Sprint("@", number), lease)
			}
			raw[at] = run(etcdctl, address, line, command)
			if granted := regexp.MustCompile(`^lease ([0-9a-f]+) granted`).FindStringSubmatch(raw[at]); granted != nil {
				leases[at] = append(leases[at], granted[1])
			}
			printed[at] = raw[at]
			if command.anyOrder {
				lines := strings.Split(raw[at], "\n")
				slices.Sort(lines)
				printed[at] = strings.Join(lines, "\n")
			}
			for _, replacement := range replacements {
				printed[at] = replacement.pattern.ReplaceAllString(printed[at], replacement.with)
			}
		}
		if printed[0] != printed[1] {
			differences++
			fmt.Printf("--- %s\n  etcd:\n%s  module:\n%s", command.line, indented(raw[0]), indented(raw[1]))
		}
	}
	fmt.Println(len(list), "commands")
	return differences
}

func indented(text string) string {
	return "    " + strings.ReplaceAll(strings.TrimSuffix(text, "\n"), "\n", "\n    ") + "\n"
}

func run(etcdctl, address, line string, command command) string {
	ctx, cancel := context.WithTimeout(context.Background(), commandPatience)
	defer cancel()
	args := append([]string{"--endpoints=" + address}, strings.Fields(line)...)
	process := exec.CommandContext(ctx, etcdctl, args...)
	process.Stdin = strings.NewReader(command.input)
	reader, writer, err := os.Pipe()
	if err != nil {
		panic(err)
	}
	process.Stdout, process.Stderr = writer, writer
	// An interactive command runs until its input ends.
	if command.lines > 0 {
		input, keep, _ := os.Pipe()
		keep.WriteString(command.input)
		defer keep.Close()
		process.Stdin = input
	}
	if err := process.Start(); err != nil {
		panic(err)
	}
	writer.Close()
	text := ""
	lines := bufio.NewScanner(reader)
	lines.Buffer(nil, 1<<24)
	for count := 0; lines.Scan(); {
		text += lines.Text() + "\n"
		if !strings.HasPrefix(lines.Text(), `{"level"`) {
			count++
		}
		if command.lines > 0 && count == command.lines {
			process.Process.Signal(os.Interrupt)
		}
	}
	err = process.Wait()
	if ctx.Err() != nil {
		return text + "(it had to be ended)\n"
	}
	if command.lines > 0 {
		return text
	}
	return text + fmt.Sprint(process.ProcessState, "\n")
}
