# Each recipe is one line, so it can be typed without just.

default: check

build:
    go build -trimpath -o bin/gatemesh .

test:
    go test ./...

race:
    go test -race ./...

fmt:
    go tool gofumpt -w .

# formatting, vet, staticcheck, tidy modules, tests
check:
    test -z "$(go tool gofumpt -l .)" && go vet ./... && go tool staticcheck ./... && go mod tidy -diff && go test ./...

# the namespace lab with all its figures (root); -lab.all instead of -lab.full runs the short forms
lab:
    go test -count=1 -timeout 60m -v -run TestLab ./node -lab.full

# 200 stock devices for half an hour, with churn (root)
soak:
    go test -count=1 -timeout 50m -v -run TestLabSoak ./node -lab.soak=30m

# devices behind routers, and clients that do not follow (root); add -lab.last PROGRAM to compare with another build
nat *flags:
    go test -count=1 -timeout 60m -v -run 'TestLab(NAT|Clients)' ./node -lab.full {{flags}}

# 42 devices behind routers, with churn (root)
nat-churn time="30m":
    go test -count=1 -timeout 0 -v -run TestLabNATChurn ./node -lab.all -lab.churn {{time}}

# the Linux kernel's client in emulated machines (root, qemu-system-x86, busybox-static); release as in /lib/modules
kernel-client release:
    go test -count=1 -timeout 30m -v -run TestLabKernelClient ./node -lab.kernel {{release}}

# the same as a branch router with a LAN behind it; it also needs wg-quick
kernel-branch release:
    go test -count=1 -timeout 30m -v -run TestLabKernelBranch ./node -lab.kernel {{release}}

# a stock server under 50 pinging clients is imported (root); add -lab.kernel RELEASE for the kernel's client
import-server *flags:
    go test -count=1 -timeout 30m -v -run TestLabImport ./node -lab.full {{flags}}

# the web page in a real browser, with real directories (root; .ci/run lists the packages)
browser:
    GATEMESH_TEST_ALL=1 go test -count=1 -timeout 30m -p 1 ./node/admin ./node/directory

# the page with 20,000 devices, and logins under a flood of wrong ones (root)
page-figures:
    GATEMESH_TEST_ALL=1 go test -count=1 -timeout 30m -v -run 'TestPageAtScale|TestLoginFlood' ./node/admin -lab.full

# wake-ups, CPU, memory and disk of idle gateways, with 0 to 10,000 devices (root); add -lab.last PROGRAM to compare
idle *flags:
    go test -count=1 -timeout 15m -v -run 'TestLabIdle$' ./node -lab.full {{flags}}

# alerts in 100 kills, the history's sums, a cut uplink, and the history of 10,000 devices (root)
monitoring-figures:
    go test -count=1 -timeout 60m -v -run 'TestLab(Alerts|History|Uplink)$' ./node -lab.full && go test -run='^$' -bench NinetyDays ./node/history -devices 10000

# random faults in five gateways, under 15 stock clients and writes (root)
chaos seed="1" time="15m":
    go test -count=1 -timeout 0 -v -run TestLabChaos ./node -lab.all -lab.seed {{seed}} -lab.chaos {{time}}

# stores under load killed with -9, one alone and three that exchange what they have
kills n="200":
    go test -count=1 -timeout 30m -v -run TestKill ./cluster -cluster.kills {{n}}

lab-strict:
    go test -count=1 -timeout 60m -v -run TestLab ./node -lab.full -lab.strict

# benchmarks of the packet path, six times, to bench/new.txt
bench:
    { echo "# $(date -u +%FT%TZ), $(uname -srm), $(uptime)"; go test -run='^$' -bench=. -count=6 -benchtime=300ms -timeout=60m ./bench ./vpn; } | tee bench/new.txt

# bench/new.txt beside the committed baseline
bench-compare:
    go tool benchstat bench/baseline.txt bench/new.txt

# our engine beside the module's device, in bench/new.txt
bench-engines:
    go tool benchstat -col /engine -ignore pkg -filter '/engine:(ours OR wireguard-go)' bench/new.txt

# gatemesh beside wireguard-go, its fork and OpenVPN (root, Linux); -short is one quick round
peers *args:
    go run -C bench/peers . {{args}}

benchonce:
    go test -run='^$' -bench=. -benchtime=1x ./...

cross:
    for t in linux/arm64 darwin/arm64 windows/amd64 freebsd/amd64; do GOOS=${t%/*} GOARCH=${t#*/} CGO_ENABLED=0 go build -o /dev/null . || exit 1; done

fuzz seconds="30":
    for p in $(go list ./...); do for f in $(go test -list '^Fuzz' $p | grep ^Fuzz); do go test -run='^$' -fuzz="^$f\$" -fuzztime={{seconds}}s $p || exit 1; done; done

# 10,000 histories of replicas that crash, split, roll back and forget
simulate:
    go test -count=1 -timeout 120m -v -run 'TestSimulator$' ./cluster -cluster.seeds 10000

# the simulator must notice six mistakes, each within 10,000 histories
mutations:
    go test -count=1 -timeout 120m -v -run TestMutations ./cluster -cluster.mutations

# a cluster of the last release's program and this build (root)
versions program:
    go test -count=1 -v -run 'TestLabLastRelease$' ./node -lab.last {{program}}

# `config apply` and `device list` with 20,000 devices, real commands; add -last PROGRAM to compare with another build
many-devices *flags:
    go test -run='^$' -bench ManyDevices -benchtime 7x -timeout 30m . {{flags}}

# durable writes of 128 writers beside those of one; for another build, copy cluster/writers_bench_test.go into its source
writers:
    go test -run='^$' -bench Writers -benchtime 9x ./cluster
