package e2e

import (
	"bytes"
	"crypto/rand"
	"encoding/base64"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"text/tabwriter"
	"time"

	"gatemesh/node/api"
)

var lastBuild = flag.String("last", "", "an earlier build's program, which BenchmarkManyDevices measures in turn with this one")

const manyDevices = 20_000

// BenchmarkManyDevices times commands on 20,000 devices from their start to their exit, at a single gateway and at one of
// three. Each round starts new gateways. It prints the medians, with the least and the greatest time.
func BenchmarkManyDevices(b *testing.B) {
	programs := []string{filepath.Join(b.TempDir(), "gatemesh")} // the tests' own program starts slower
	if built := os.Getenv("GATEMESH_PROGRAM"); built != "" {
		programs[0] = built
	} else if out, err := exec.Command("go", "build", "-o", programs[0], ".").CombinedOutput(); err != nil {
		b.Fatalf("go build: %v: %s", err, out)
	}
	if *lastBuild != "" {
		programs = append(programs, *lastBuild)
	}
	file := writeManyDevices(b)
	for name, round := range map[string]func(*timedBuild, string){"one": (*timedBuild).atOne, "three": (*timedBuild).atThree} {
		b.Run(name, func(b *testing.B) {
			var builds []*timedBuild
			for _, p := range programs {
				builds = append(builds, &timedBuild{B: b, program: p, took: map[string][]time.Duration{}})
			}
			for b.Loop() {
				for _, build := range builds {
					round(build, file)
				}
			}
			printTimes(builds)
		})
	}
}

// writeManyDevices returns the path of a file for `config apply`.
func writeManyDevices(b *testing.B) string {
	text := bytes.NewBufferString("format = 1\n")
	for i := range manyDevices {
		key := make([]byte, 32)
		rand.Read(key)
		fmt.Fprintf(text, "\n[[device]]\nname = 'device-%d'\nkey = '%s'\n", i, base64.StdEncoding.EncodeToString(key))
	}
	path := filepath.Join(b.TempDir(), "devices.toml")
	if err := os.WriteFile(path, text.Bytes(), 0o600); err != nil {
		b.Fatal(err)
	}
	return path
}

// timedBuild is a program, and the times of its commands.
type timedBuild struct {
	*testing.B
	program string
	steps   []string // in the order of their first time
	took    map[string][]time.Duration
}

func (b *timedBuild) atOne(file string) {
	data := b.TempDir()
	_, stop := b.up(data)
	b.time("config apply", manyDevices, data, "config", "apply", file)
	b.time("device list, first call", 1+manyDevices, data, "device", "list")
	for range 5 {
		b.time("device list", 1+manyDevices, data, "device", "list")
		b.time("device list --json", manyDevices, data, "device", "list", "--json")
	}
	b.time("config apply, unchanged", 0, data, "config", "apply", file)
	stop()
	_, stop = b.up(data)
	defer stop()
	time.Sleep(time.Second) // a gateway reads its devices when it starts
	b.time("device list, first after a restart", 1+manyDevices, data, "device", "list")
}

func (b *timedBuild) atThree(file string) {
	data := b.TempDir()
	mesh, stop := b.up(data)
	defer stop()
	key := strings.TrimSpace(string(b.run(data, "key", "show")))
	for _, name := range []string{"second", "third"} {
		_, stop := b.up(b.TempDir(), "--name", name, "--join", mesh, "--key", key)
		defer stop()
	}
	inSync := func() bool {
		var s api.Sync
		err := json.Unmarshal(b.run(data, "cluster", "sync", "--json"), &s)
		return err == nil && len(s.Peers) == 2 && s.Peers[0].InSync && s.Peers[1].InSync
	}
	b.await("three gateways in step", inSync)
	began := time.Now()
	b.time("config apply", manyDevices, data, "config", "apply", file)
	b.await("all devices at three gateways", inSync)
	b.note("until all three have them", time.Since(began))
}

// up starts a gateway, and returns its mesh address once it answers.
func (b *timedBuild) up(data string, flags ...string) (mesh string, stop func()) {
	port := mustFreePort(b)
	mesh = "127.0.0.1:" + mustFreePort(b)
	up := b.command(data, append([]string{"up", "--data", data, "--listen", ":" + port, "--mesh", mesh}, flags...)...)
	up.Env = append(os.Environ(), "GATEMESH_DATAPLANE=userspace", "GATEMESH_ADMIN=off")
	if err := up.Start(); err != nil {
		b.Fatal(err)
	}
	stop = func() { _, _ = up.Process.Kill(), up.Wait() }
	b.Cleanup(stop)
	b.await("a gateway that is ready", func() bool {
		out, _ := b.command(data, "status", "--json").Output()
		return bytes.Contains(out, []byte(`"ready": true`))
	})
	return mesh, stop
}

func (b *timedBuild) await(what string, done func() bool) {
	for deadline := time.Now().Add(2 * time.Minute); !done(); time.Sleep(100 * time.Millisecond) {
		if time.Now().After(deadline) {
			b.Fatal("gave up waiting for ", what)
		}
	}
}

func (b *timedBuild) command(data string, args ...string) *exec.Cmd {
	return exec.Command(b.program, append([]string{"--socket", filepath.Join(data, "s")}, args...)...)
}

func (b *timedBuild) run(data string, args ...string) []byte {
	out, err := b.command(data, args...).Output()
	if exit, ok := errors.AsType[*exec.ExitError](err); ok {
		b.Fatalf("gatemesh %s: %v: %s", args, err, exit.Stderr)
	}
	return out
}

// time runs a command that has to print so many records. They go to a file: a reader of a pipe would take a core.
func (b *timedBuild) time(step string, records int, data string, args ...string) {
	out, err := os.Create(filepath.Join(data, "out"))
	if err != nil {
		b.Fatal(err)
	}
	defer out.Close()
	cmd := b.command(data, args...)
	cmd.Stdout = out
	began := time.Now()
	err = cmd.Run()
	b.note(step, time.Since(began))
	if err != nil {
		b.Fatalf("%s has failed: %v", step, err)
	}
	text, err := os.ReadFile(out.Name())
	if err != nil {
		b.Fatal(err)
	}
	if n := countRecords(text); n != records {
		b.Fatalf("%s prints %d records, want %d", step, n, records)
	}
}

// countRecords counts the elements of a JSON array, or else the lines.
func countRecords(text []byte) int {
	var elements []json.RawMessage
	if json.Unmarshal(text, &elements) == nil {
		return len(elements)
	}
	return bytes.Count(text, []byte("\n"))
}

func (b *timedBuild) note(step string, d time.Duration) {
	if b.took[step] == nil {
		b.steps = append(b.steps, step)
	}
	b.took[step] = append(b.took[step], d)
}

func printTimes(builds []*timedBuild) {
	w := tabwriter.NewWriter(os.Stdout, 0, 0, 3, ' ', 0)
	defer w.Flush()
	fmt.Fprintln(w, "\nms\t"+strings.Join([]string{"this build", "last build"}[:len(builds)], "\t"))
	for _, step := range builds[0].steps {
		fmt.Fprint(w, step)
		for _, b := range builds {
			t := slices.Sorted(slices.Values(b.took[step]))
			fmt.Fprintf(w, "\t%d [%d–%d]", t[len(t)/2].Milliseconds(), t[0].Milliseconds(), t[len(t)-1].Milliseconds())
		}
		fmt.Fprintln(w)
	}
}
