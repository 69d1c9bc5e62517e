#!/usr/bin/env bash
# Builds a release into dist/. It publishes nothing. See "Releasing" in CONTRIBUTING.md.
#
#	packaging/release.sh              everything, for all targets of .goreleaser.yaml
#	packaging/release.sh TARGET...    everything, for targets such as linux_arm64
#	packaging/release.sh --packages   only the packages and archives for this machine, unsigned
#	packaging/release.sh --tools      prints the directory with cosign and the other tools of a whole release
set -euo pipefail
shopt -s nullglob
cd "$(dirname "$0")/.."
umask 022
export LC_ALL=C
export -n COSIGN_PRIVATE_KEY COSIGN_PASSWORD # only cosign gets them

# The tools, as packages of conda-forge.
package_tools=(goreleaser=2.11.2 go-licenses=2.0.1)
release_tools=(buildah=1.43.0 ca-certificates=2026.10.18 cosign=3.0.4 kubernetes-helm=4.2.0 syft=1.44.0)

# The builds that the tests run; docs/install.md#what-has-not-been-tried says how. Every other build gets "untested" in its name.
tested='_(linux_amd64\.tar\.gz|amd64\.(deb|rpm))$|/gatemesh_.*_linux_arm(64)?\.tar\.gz$'

fail() {
	printf 'release: %s\nhint: %s\n' "$1" "$2" >&2
	exit 1
}

# use_tools installs packages into the user's cache, and sets tools to their directory.
use_tools() {
	tools=${XDG_CACHE_HOME:-$HOME/.cache}/gatemesh-tools/$(cksum <<<"$*" | cut -d' ' -f1)
	if [ ! -e "$tools/complete" ]; then
		command -v micromamba >/dev/null || fail 'micromamba is missing' 'install micromamba, which fetches the pinned tools from conda-forge'
		rm -rf "$tools"
		micromamba create --yes --quiet --prefix "$tools" --override-channels --channel conda-forge "$@" >&2
		touch "$tools/complete"
	fi
	PATH=$GOROOT/bin:$tools/bin:$PATH # go-licenses brings another Go
}

# licences prints the licences and notices of all that the programs for OS ARCH contain. It fails if a module has no known licence.
licences() {
	local file saved=$work/licences-$1-$2
	local sqlite=github.com/ncruces/go-sqlite3-wasm/v6 # under MIT-0, which go-licenses does not know
	GOOS=$1 GOARCH=$2 CGO_ENABLED=0 go-licenses save --stderrthreshold=ERROR --logtostderr=false --log_file="$work/log" \
		--ignore "gatemesh,$sqlite" --save_path "$saved" . ./vpn/client/gatemesh-connect >&2
	mkdir -p "$saved/go" "$saved/web-page" "$saved/$sqlite"
	cp "$(go list -m -f '{{.Dir}}' $sqlite)/LICENSE" "$saved/$sqlite"
	cp "$GOROOT/LICENSE" "$saved/go"
	cp -r node/internal/admin/web/third_party/*/ "$saved/web-page"
	echo 'gatemesh and gatemesh-connect contain some or all of the following software, unchanged.'
	echo '`go version -m PROGRAM` lists the Go modules of a program, and `go mod download MODULE@VERSION` fetches their source.'
	find "$saved" -type f -regextype egrep -iregex '.*/((un)?licen[cs]e|copying|notice)[^/]*' ! -name '*.go' -printf '%P\n' | sort |
		while read -r file; do
			printf '\n======== %s\n\n' "$file"
			cat "$saved/$file"
		done
}

# packages builds the programs, their archives and their packages.
packages() {
	local target os arch
	for target in "${targets[@]}"; do
		IFS=_ read -r os arch _ <<<"$target"
		mkdir -p "bin/doc/${os}_$arch"
		licences "$os" "$arch" >"bin/doc/${os}_$arch/THIRD-PARTY-LICENSES"
	done
	touch --date "@$committed" packaging/scripts/* # an apk records the times of its scripts
	(IFS=, && sed "s/^\( *targets:\).*/\1 [${targets[*]}]/" .goreleaser.yaml) >"$work/goreleaser.yaml"
	# The setting names a remote: in a repository without any, goreleaser ignores tag and commit.
	GIT_CONFIG_COUNT=1 GIT_CONFIG_KEY_0=remote.origin.url GIT_CONFIG_VALUE_0=. \
		goreleaser release --clean --snapshot --timeout 4h --config "$work/goreleaser.yaml"
	version=$(sed 's/.*"version":"\([^"]*\)".*/\1/' dist/metadata.json)
}

# images builds the last stage of the Dockerfile around each program for Linux. That needs no registry and no emulator.
images() {
	local program arch stage=$work/stage
	install -D -m 644 "$tools/ssl/cacert.pem" "$stage/etc/ssl/certs/ca-certificates.crt"
	install -d -m 700 "$stage/out/data"
	for program in dist/gatemesh_linux_*/gatemesh; do
		IFS=_ read -r _ _ arch _ <<<"$program"
		install "$program" "$stage/out"
		install -D -m 644 -t "$stage/out/doc" LICENSE "bin/doc/linux_$arch/THIRD-PARTY-LICENSES"
		printf '\n======== ca-certificates.crt\n\nThe CA certificates of Mozilla, under the Mozilla Public License 2.0 above.\n' \
			>>"$stage/out/doc/THIRD-PARTY-LICENSES"
		buildah --root "$work/storage" --runroot "$work/run" --storage-driver vfs build --quiet --isolation chroot \
			--signature-policy "$tools/etc/containers/policy.json" --format docker --platform "linux/${arch/%arm/arm/v7}" \
			--timestamp "$committed" --build-context build="$stage" --file Dockerfile \
			--label org.opencontainers.image.version="$version" --label org.opencontainers.image.revision="$(git rev-parse HEAD)" \
			${REPOSITORY:+--label org.opencontainers.image.source="$REPOSITORY"} \
			--tag "docker-archive:$work/$arch.tar:localhost/gatemesh:latest" "$stage"
		gzip -n <"$work/$arch.tar" >"dist/gatemesh-image_${version}_linux_$arch.tar.gz"
	done
}

mark_untested() {
	local file extension
	for file in dist/*.{tar.gz,zip,deb,rpm,apk}; do
		extension=$(grep -oE '\.(tar\.gz|[a-z]+)$' <<<"$file")
		[[ $file =~ $tested ]] || mv "$file" "${file%"$extension"}_untested$extension"
	done
}

sboms() {
	local archive
	for archive in dist/gatemesh{,-connect}_*.{tar.gz,zip}; do
		SYFT_CHECK_FOR_APP_UPDATE=false syft scan --quiet "file:$archive" --source-name "${archive#dist/}" --source-version "$version" \
			--output "spdx-json=$archive.sbom.json"
	done
}

chart() {
	cp -r --no-preserve=mode packaging/helm/gatemesh "$work/chart"
	find "$work/chart" -exec touch --date "@$committed" {} +
	helm package "$work/chart" --version "$version" --app-version "$version" --destination dist
}

checksums() (
	cd dist
	sha256sum -- *.{tar.gz,zip,deb,rpm,apk,sbom.json,tgz,yml} compose*.yaml >checksums.txt
)

export GOTOOLCHAIN GOROOT
GOTOOLCHAIN=go$(sed -n 's/^go //p' go.mod) # another version builds other bytes
GOROOT=$(go env GOROOT)
if [ "${1:-}" = --tools ]; then
	use_tools "${release_tools[@]}"
	echo "$tools/bin"
	exit
fi

[ -d .git ] || fail 'this is not a Git clone, so Go would record no commit in the programs' 'use `git clone`, not a linked worktree or an archive'
. packaging/publisher.env
for name in REPOSITORY MAINTAINER SIGNING_KEY; do
	[ -n "${!name}" ] || echo "release: warning: $name is not set in packaging/publisher.env" >&2
done
committed=$(git log -1 --format=%ct) work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
export REPOSITORY MAINTAINER

use_tools "${package_tools[@]}"
if [ "${1:-}" = --packages ]; then
	targets=("$(go env GOHOSTOS)_$(go env GOHOSTARCH | sed 's/^arm$/arm_7/')")
	packages
	mark_untested
	checksums
else
	[ -z "$(git status --porcelain)" ] || fail 'the working tree differs from the commit' 'commit or remove what `git status` lists'
	read -ra targets <<<"${*:-$(sed -n 's/^ *targets: \[\(.*\)\]/\1/p' .goreleaser.yaml | tr -d ,)}"
	use_tools "${release_tools[@]}"
	packages
	images
	mark_untested
	sboms
	chart
	cp packaging/compose/compose*.yaml packaging/ansible/gatemesh.yml dist
	checksums
	if [ -n "$SIGNING_KEY" ]; then
		(export COSIGN_PRIVATE_KEY COSIGN_PASSWORD &&
			cosign sign-blob --key "$SIGNING_KEY" --tlog-upload=false --use-signing-config=false --new-bundle-format=false \
				--output-signature dist/checksums.txt.sig dist/checksums.txt)
		chmod 644 dist/checksums.txt.sig
	fi
fi
sed 's|.*  |dist/|' dist/checksums.txt
