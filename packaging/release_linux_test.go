//go:build lab

package packaging_test

import (
	"debug/elf"
	"fmt"
	"hash/crc32"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"gatemesh/internal/testenv"
)

// The tags of the releases that the tests build.
const (
	oldVersion = "1.0.0"
	newVersion = "1.0.1"
)

// bashIn runs a script in a directory of this machine and returns its output. The script has args as $1, $2 and so on.
func bashIn(t *testing.T, dir, script string, args ...string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "bash", append([]string{"-euo", "pipefail", "-c", script, "bash"}, args...)...)
	cmd.Dir = dir
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("%s: %v\n%s", script, err, out)
	}
	return string(out)
}

// labCache returns the path of an entry in the user's cache.
func labCache(t *testing.T, name string) string {
	t.Helper()
	cache, err := os.UserCacheDir()
	if err != nil {
		t.Fatal(err)
	}
	return filepath.Join(cache, "gatemesh-lab", name)
}

// taggedCopy returns a new repository with the working tree's files, except the tests, in one commit with a tag. The same files give the
// same commit. Its only target is linux/amd64, since each further one costs minutes.
func taggedCopy(t *testing.T, version string) string {
	t.Helper()
	testenv.SkipUnlessLong(t, "a release takes a minute")
	testenv.NeedPrograms(t, "git", "goreleaser", "syft")
	dir := t.TempDir()
	bashIn(t, "..", `
		git ls-files -z --cached --others --exclude-standard -- ':!*_test.go' ':!*testdata*' ':!docs/install.md' |
			tar --create --null --ignore-failed-read --files-from=- | tar --extract --no-same-owner --directory="$1"
		cd "$1"
		sed -i 's/^\( *targets:\).*/\1 [linux_amd64]/' .goreleaser.yaml
		export GIT_CONFIG_GLOBAL=/dev/null GIT_{AUTHOR,COMMITTER}_{NAME=test,EMAIL=test@example.org,DATE=2026-01-01T00:00:00Z}
		git init --quiet && git add --all && git commit --quiet --message="$2" && git tag "v$2"`, dir, version)
	return dir
}

// justRelease runs the recipe of `just release` in a repository.
func justRelease(t *testing.T, repository string) {
	t.Helper()
	bashIn(t, repository, `recipe=$(grep -A1 '^release:' Justfile | tail -1); eval "$recipe"`)
}

// releaseOf returns the directory dist of a release of the working tree. The release is kept until the working tree changes.
func releaseOf(t *testing.T, version string) string {
	t.Helper()
	repository := taggedCopy(t, version)
	here, err := os.Getwd()
	if err != nil {
		t.Fatal(err)
	}
	kept := labCache(t, fmt.Sprintf("release-%x-%s", crc32.ChecksumIEEE([]byte(here)), version))
	dist := filepath.Join(kept, strings.TrimSpace(bashIn(t, repository, "git rev-parse HEAD")))
	if _, err := os.Stat(dist); err != nil {
		justRelease(t, repository)
		bashIn(t, repository, `rm -rf "$1" && mkdir -p "$1" && mv dist "$1" && mv "$1/dist" "$2"`, kept, dist)
	}
	return dist
}

func TestReleaseFiles(t *testing.T) {
	dist := releaseOf(t, oldVersion)
	checked := bashIn(t, dist, "sha256sum --check checksums.txt")
	for _, program := range []string{"gatemesh", "gatemesh-connect"} {
		prefix := program + "_" + oldVersion
		archive := prefix + "_linux_amd64.tar.gz"
		for _, file := range []string{archive, archive + ".sbom.json", prefix + "_amd64.deb", prefix + "_amd64.rpm", prefix + "_amd64.apk"} {
			if !strings.Contains(checked, file+": OK\n") {
				t.Errorf("checksums.txt lacks %s", file)
			}
		}
		bashIn(t, dist, `grep --quiet golang.zx2c4.com/wireguard "$1"`, archive+".sbom.json")

		dir := t.TempDir()
		ask := map[string]string{"gatemesh": "version", "gatemesh-connect": "--help"}[program]
		said := bashIn(t, dir, `tar --extract --file="$1" && "./$2" "$3"`, filepath.Join(dist, archive), program, ask)
		if !strings.HasPrefix(strings.ReplaceAll(said, ":", " "), program+" v"+oldVersion+" ") {
			t.Errorf("%s %s does not begin with the tag: %s", program, ask, said)
		}
		f, err := elf.Open(filepath.Join(dir, program))
		if err != nil {
			t.Fatal(err)
		}
		dynamic := slices.ContainsFunc(f.Progs, func(p *elf.Prog) bool { return p.Type == elf.PT_INTERP })
		if symbols := f.Section(".symtab") != nil; dynamic || symbols {
			t.Errorf("%s: dynamically linked: %v; has symbols: %v", program, dynamic, symbols)
		}
		f.Close()
	}
}

// The second release is built later, in another directory, from files with other times.
func TestReleaseIsReproducible(t *testing.T) {
	first, repository := releaseOf(t, oldVersion), taggedCopy(t, oldVersion)
	justRelease(t, repository)
	bashIn(t, repository, `diff <(grep -v sbom "$1/checksums.txt") <(grep -v sbom dist/checksums.txt)`, first)
}

func TestReleasePassesLintian(t *testing.T) {
	testenv.NeedPrograms(t, "lintian")
	t.Log(bashIn(t, releaseOf(t, oldVersion), "lintian --allow-root --fail-on error *.deb"))
}
