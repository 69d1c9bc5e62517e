//go:build lab

package packaging_test

import (
	"debug/buildinfo"
	"debug/elf"
	"fmt"
	"hash/crc32"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"gatemesh/internal/releasetest"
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
// same commit. The publisher's values are not set.
func taggedCopy(t *testing.T, version string) string {
	t.Helper()
	testenv.SkipUnlessLong(t, "a release takes a minute")
	testenv.NeedPrograms(t, "git", "micromamba")
	dir := t.TempDir()
	bashIn(t, "..", `
		git ls-files -z --cached --others --exclude-standard -- ':!*_test.go' ':!*testdata*' |
			tar --create --null --ignore-failed-read --files-from=- | tar --extract --no-same-owner --directory="$1"
		cd "$1"
		sed -i 's/^\([A-Z_]*=\).*/\1/' packaging/publisher.env
		export GIT_CONFIG_GLOBAL=/dev/null GIT_{AUTHOR,COMMITTER}_{NAME=test,EMAIL=test@example.org,DATE=2026-01-01T00:00:00Z}
		git init --quiet && git add --all && git commit --quiet --message="$2" && git tag "v$2"`, dir, version)
	return dir
}

// releaseOf returns the directory dist of `just package` for the working tree. The directory is kept until the working tree changes.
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
		bashIn(t, repository, "packaging/release.sh --packages")
		bashIn(t, repository, `rm -rf "$1" && mkdir -p "$1" && mv dist "$1" && mv "$1/dist" "$2"`, kept, dist)
	}
	return dist
}

// lastRelease returns the directory dist of `just package` for the last release, which needs the history of the repository.
func lastRelease(t *testing.T) string {
	t.Helper()
	testenv.SkipUnlessLong(t, "a release takes a minute")
	testenv.NeedPrograms(t, "git", "micromamba")
	commit := releasetest.Commits[len(releasetest.Commits)-1]
	dist := labCache(t, "release-"+commit)
	if _, err := os.Stat(dist); err == nil {
		return dist
	}
	// The tag only has to be lower than those of the working tree.
	bashIn(t, "..", `git clone --quiet --no-tags . "$1" && cd "$1" && git checkout --quiet "$2" && git tag v0.0.1
		packaging/release.sh --packages
		mkdir -p "$(dirname "$3")" && mv dist "$3.new" && mv "$3.new" "$3"`, t.TempDir(), commit, dist)
	return dist
}

// TestRelease builds a whole release, but only for linux/amd64, since each further target costs minutes.
func TestRelease(t *testing.T) {
	testenv.NeedRoot(t)
	repository, keys := taggedCopy(t, oldVersion), t.TempDir()
	// Git does not see the change, so the programs are those of the tag.
	bashIn(t, repository, `git update-index --assume-unchanged packaging/publisher.env
		echo "SIGNING_KEY=$1/cosign.key" >>packaging/publisher.env`, keys)
	t.Setenv("COSIGN_PASSWORD", "throwaway")
	const tools = `PATH=$("$1/packaging/release.sh" --tools):$PATH; `
	bashIn(t, keys, tools+"cosign generate-key-pair", repository)
	bashIn(t, repository, "packaging/release.sh linux_amd64")
	dist := filepath.Join(repository, "dist")

	t.Run("files", func(t *testing.T) { testReleaseFiles(t, dist) })
	for _, program := range []string{"gatemesh", "gatemesh-connect"} {
		t.Run(program, func(t *testing.T) { testArchive(t, dist, program) })
	}
	t.Run("chart", func(t *testing.T) {
		bashIn(t, dist, tools+`helm template gatemesh-*.tgz --set image=x,public=vpn.example.org:51820 | grep StatefulSet`, repository)
	})
	t.Run("signature", func(t *testing.T) {
		verify := sectionBlocks(t, "Get the files", 1)[0]
		bashIn(t, keys, tools+`cp -p "$1"/dist/checksums.txt* .; test $(stat -c %a *.sig) = 644; `+verify+`; echo >>checksums.txt; ! `+verify, repository)
	})
	// The other build ran at another time, in another directory, from files with other times.
	t.Run("reproducible", func(t *testing.T) {
		bashIn(t, dist, `sha256sum --check "$1/checksums.txt"`, releaseOf(t, oldVersion))
	})
	t.Run("image", func(t *testing.T) {
		withEachEngine(t, func(t *testing.T, e engine) { startRelease(t, e, dist) })
	})
}

// startRelease starts a container from the image and the Compose file of a release.
func startRelease(t *testing.T, e engine, dist string) {
	h := newContainerHost(t, debianLab(t), e, 1)
	bashIn(t, dist, `cp gatemesh-image_* compose*.yaml "$1"; cp $2 "$1/released"`, h.dir, programOf)
	page := readContainersPage(t)
	for _, block := range []string{page.load, page.prepare, page.start, page.addDevice} {
		h.run(block)
	}
	h.mustServe("userspace", h.read("laptop.conf"))
	h.run("docker cp gatemesh:/usr/local/bin/gatemesh program; cmp program released")
	h.run("docker cp gatemesh:/usr/share/doc/gatemesh/THIRD-PARTY-LICENSES .")
}

// TestAllTargets builds what `just release` builds. Each archive must contain a program for the system that its name says.
func TestAllTargets(t *testing.T) {
	testenv.NeedRoot(t)
	testenv.NeedPrograms(t, "bsdtar")
	repository := taggedCopy(t, oldVersion)
	t.Log(bashIn(t, repository, "packaging/release.sh | grep ^dist/"))
	dist := filepath.Join(repository, "dist")
	bashIn(t, dist, "sha256sum --check checksums.txt")
	for _, target := range strings.Fields("linux_amd64 linux_arm64 linux_arm windows_amd64 darwin_arm64 darwin_amd64 freebsd_amd64") {
		system, arch, _ := strings.Cut(target, "_")
		for _, program := range []string{"gatemesh", "gatemesh-connect"} {
			said := bashIn(t, t.TempDir(), `shopt -s extglob nullglob
				for archive in "$1/$2_$3_$4"?(_untested).@(tar.gz|zip); do bsdtar -xf "$archive" && test -s "$archive.sbom.json"; done
				test -s THIRD-PARTY-LICENSES && go version -m "$2"?(.exe)`, dist, program, oldVersion, target)
			if !strings.Contains(said, "GOOS="+system+"\n") || !strings.Contains(said, "GOARCH="+arch+"\n") {
				t.Errorf("%s for %s is another build:\n%s", program, target, said)
			}
		}
		if system == "linux" {
			bashIn(t, dist, `shopt -s extglob
				ls gatemesh{,-connect}_"$1_$2"?(_untested).{deb,rpm,apk} gatemesh-image_"$1_linux_$2"?(_untested).tar.gz`, oldVersion, arch)
		}
	}
}

func testReleaseFiles(t *testing.T, dist string) {
	want := strings.Fields(strings.ReplaceAll(`compose.tun.yaml compose.yaml gatemesh.yml gatemesh-V.tgz gatemesh-image_V_linux_amd64.tar.gz
		gatemesh_V_amd64.deb gatemesh_V_amd64.rpm gatemesh_V_amd64_untested.apk
		gatemesh_V_linux_amd64.tar.gz gatemesh_V_linux_amd64.tar.gz.sbom.json
		gatemesh-connect_V_amd64.deb gatemesh-connect_V_amd64.rpm gatemesh-connect_V_amd64_untested.apk
		gatemesh-connect_V_linux_amd64.tar.gz gatemesh-connect_V_linux_amd64.tar.gz.sbom.json`, "V", oldVersion))
	got := strings.Fields(bashIn(t, dist, "sha256sum --check checksums.txt | cut -d: -f1"))
	slices.Sort(want)
	slices.Sort(got)
	if !slices.Equal(got, want) {
		t.Errorf("checksums.txt lists %q, want %q", got, want)
	}
}

func testArchive(t *testing.T, dist, program string) {
	dir := t.TempDir()
	archive := filepath.Join(dist, program+"_"+oldVersion+"_linux_amd64.tar.gz")
	ask := map[string]string{"gatemesh": "version", "gatemesh-connect": "--help"}[program]
	said := bashIn(t, dir, `tar --extract --file="$1" && test -s "$2.1.gz" && "./$2" "$3"`, archive, program, ask)
	if !strings.HasPrefix(strings.ReplaceAll(said, ":", " "), program+" v"+oldVersion+" ") {
		t.Errorf("%s %s does not begin with the tag: %s", program, ask, said)
	}
	f, err := elf.Open(filepath.Join(dir, program))
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	if slices.ContainsFunc(f.Progs, func(p *elf.Prog) bool { return p.Type == elf.PT_INTERP }) {
		t.Errorf("%s is linked dynamically, want a static program", program)
	}
	if f.Section(".symtab") != nil {
		t.Errorf("%s has a symbol table, want it stripped", program)
	}

	info, err := buildinfo.ReadFile(filepath.Join(dir, program))
	if err != nil {
		t.Fatal(err)
	}
	licences := bashIn(t, dir, "grep ^======== THIRD-PARTY-LICENSES")
	sbom := bashIn(t, dir, `cat "$1.sbom.json"`, archive)
	parts := []string{"go"}
	for _, module := range info.Deps {
		parts = append(parts, module.Path)
		if !strings.Contains(sbom, module.Path) {
			t.Errorf("the SBOM lacks %s", module.Path)
		}
	}
	for _, library := range strings.Fields(bashIn(t, "../node/internal/admin/web/third_party", "ls -d */")) {
		parts = append(parts, path.Join("web-page", library))
	}
	for _, part := range parts {
		if !strings.Contains(licences, " "+part+"/") {
			t.Errorf("THIRD-PARTY-LICENSES lacks %s", part)
		}
	}
}

// A commit after the last tag, with the publisher's values.
func TestReleaseOfCommit(t *testing.T) {
	const maintainer, address = "A Tester <tester@example.org>", "https://git.example.org/gatemesh"
	repository := taggedCopy(t, oldVersion)
	commit := bashIn(t, repository, `printf "MAINTAINER='%s'\nREPOSITORY=%s\n" "$1" "$2" >>packaging/publisher.env
		git -c user.name=test -c user.email=test@example.org commit --quiet --all --message=publisher
		git rev-parse HEAD`, maintainer, address)[:12]
	bashIn(t, repository, "packaging/release.sh --packages")
	said := bashIn(t, filepath.Join(repository, "dist"), programOf+" version; dpkg-deb --field gatemesh_*.deb")
	for _, want := range []string{commit, "Maintainer: " + maintainer, "Homepage: " + address, "Version: " + newVersion + "~dev."} {
		if !strings.Contains(said, want) {
			t.Errorf("the program and its package lack %q:\n%s", want, said)
		}
	}
}

// packaging/debian/lintian-overrides gives the reason for each exception.
func TestReleasePassesLintian(t *testing.T) {
	testenv.NeedPrograms(t, "lintian")
	t.Log(bashIn(t, releaseOf(t, oldVersion), "lintian --allow-root --fail-on error *.deb"))
}
