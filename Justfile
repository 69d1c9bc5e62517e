# Each recipe is one line, so it can be typed without just. docs/performance.md has the commands for single figures.

# An older Go downloads the version that go.mod names.
export GOTOOLCHAIN := "auto"

[private]
default:
    @just --list --unsorted

# Build bin/gatemesh
build:
    go build -trimpath -buildvcs=true -o bin/gatemesh .

# Build the packages and archives for this machine into dist/ (micromamba)
package:
    packaging/release.sh --packages

# Build a whole release into dist/, for all systems or for targets such as linux_arm64 (micromamba, root)
release *targets:
    packaging/release.sh {{targets}}

# Run the tests in their small form
test *flags:
    go test ./... {{flags}}

# Format the Go code
fmt:
    go tool gofumpt -w .

# Run the formatters' checks and the linters
lint:
    .ci/lint

# Run what every change must pass: 15 minutes (root)
ci:
    .ci/run

# Run all tests, or the named parts; --list names them (root)
full *parts:
    .ci/full {{parts}}

# Run the labs that match, with stock clients (root)
lab pattern="." *flags:
    GATEMESH_TEST=long go test -count=1 -timeout 0 -tags lab -v -run '{{pattern}}' ./node/lab {{flags}}

# Inject random faults at one site or two, and check clients, rules and alerts (root)
chaos duration="30m" seed="1" sites="1" *flags:
    go test -count=1 -timeout 0 -tags lab -v -run 'TestLabChaos$' ./node/lab -lab.chaos {{duration}} -lab.seed {{seed}} -lab.sites {{sites}} {{flags}}

# Run the tests of the web page in Chromium (root)
browser pattern="." *flags:
    GATEMESH_TEST=long go test -count=1 -timeout 0 -tags lab -v -run '{{pattern}}' ./node/internal/admin {{flags}}

# Make the README's screenshot and recording from the demo of the last commit, built as this version (root)
images version="v0.3.0" warmup="30s":
    t=$(mktemp -d) && trap 'rm -rf "$t"' EXIT && git clone -q . "$t" && git -C "$t" tag -f {{version}} && go build -C "$t" -buildvcs=true -o bin/gatemesh . && GATEMESH_LAB_PROGRAM="$t/bin/gatemesh" GATEMESH_TEST=long go test -count=1 -timeout 0 -tags lab -v -run 'TestBrowserImages$' ./node/internal/admin -images.dir "$PWD/docs/images" -images.warmup {{warmup}}

# Run every fuzzer for some seconds
fuzz seconds="30":
    for p in $(go list ./...); do for f in $(go test -list '^Fuzz' $p | grep ^Fuzz); do go test -run='^$' -fuzz="^$f\$" -fuzztime={{seconds}}s $p || exit 1; done; done

# Simulate replicas that crash, split and roll back
simulate seeds="10000":
    go test -count=1 -timeout 0 -v -run 'TestSimulator$' ./cluster -cluster.seeds {{seeds}}

# Benchmark the packet path against bench/baseline.txt
bench:
    { echo "# $(date -u +%FT%TZ), $(uname -srm), $(uptime)"; go test -run='^$' -bench=. -count=6 -benchtime=300ms -timeout=0 ./bench ./vpn; } | tee bench/new.txt && go tool benchstat bench/baseline.txt bench/new.txt

# Compare with wireguard-go, OpenVPN and, if the host has it, the kernel's WireGuard (root)
peers *flags:
    go run -C bench/peers . {{flags}}

# Measure the administration of a large fleet (root)
admin *flags: build
    go run ./bench/admin -program bin/gatemesh {{flags}}
