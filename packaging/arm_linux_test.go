//go:build lab

package packaging_test

import (
	"path/filepath"
	"testing"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node/lab/labtest"
)

// TestARM runs the builds for ARM under qemu-user. Each joins a gateway of this machine's architecture, takes over that
// gateway's stock client after a kill, and serves a new client.
func TestARM(t *testing.T) {
	for arch, qemu := range map[string]string{"arm": "qemu-arm-static", "arm64": "qemu-aarch64-static"} {
		t.Run(arch, func(t *testing.T) {
			testenv.SkipUnlessLong(t, "a first build for another processor takes minutes")
			testenv.NeedRoot(t)
			testenv.NeedPrograms(t, qemu)
			dir := t.TempDir()
			bashIn(t, "..", `GOARCH=$1 CGO_ENABLED=0 go build -trimpath -ldflags='-s -w' -o "$3/gatemesh" .
				printf '#!/bin/sh\nexec %s %s "$@"\n' "$2" "$3/gatemesh" >"$3/emulated" && chmod +x "$3/emulated"`, arch, qemu, dir)

			lab := labtest.New(t)
			native, emulated, server := lab.Gateway("native"), lab.Gateway("emulated"), lab.Host("server")
			connect := func(g *labtest.Gateway, name string) *labtest.Client {
				client := lab.Client(name, g.AddDevice(name))
				client.Up()
				awaitTCP(lab, client.Node, server)
				return client
			}
			native.Start("--name", "native")
			native.WaitReady()
			first := connect(native, "first")

			emulated.Use(filepath.Join(dir, "emulated"))
			emulated.Start("--name", "emulated", "--key", native.Key(), "--join", native.Addr.String())
			lab.Eventually(debianLimit, "the emulated gateway is ready", func() bool { return emulated.Ready() || emulated.Process.Ended() })
			lab.Eventually(debianLimit, "the emulated gateway knows the device", func() bool { return len(emulated.Devices()) == 1 })
			native.Kill()
			awaitTCP(lab, first.Node, server)

			second := connect(emulated, "second")
			lab.Eventually(debianLimit, "a ping reaches the LAN", func() bool {
				_, err := second.PingOnce(server.LAN, time.Second)
				return err == nil
			})
			t.Log(emulated.CLI("status"))
			emulated.Stop()
		})
	}
}
