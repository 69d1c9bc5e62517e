# The plots of docs/performance.md. Enter the new figures, and run `gnuplot bench/plots.gp` in the top directory.

# From `just peers -parts 'cut at 3,usual cut'`: seconds until 99 % are served, as median, minimum and maximum.
$power_cut <<END
"one wireguard-go"                 23.5  22.3  27.3  0x9aa3ad
"three gateways"                   10.7   7.3  11.4  0x5b9bd5
"three gateways, no backup peers"   7.2   5.3   8.5  0x5b9bd5
END

# From `gatemesh bench capacity --json`: devices and p99_ms of each trial.
$capacity <<END
100 0.83
126 0.779
158 2.44
200 0.851
251 1.04
316 2.13
398 1.13
501 2.05
631 7.67
794 1.73
1000 3.3
1259 8.73
1585 3.22
1995 36.6
2512 52.9
3162 116
3162 112
3162 108
END

# From TestCostOfEachGatewayIsBounded: gateways, and kB/s of each while idle and with four rekeys a second.
$mesh <<END
3   3.1  6.6
10  4.6  8.7
30  4.2  8.9
60  4.2  8.0
END

unset key
set border 3
set tics nomirror out

set terminal svg size 720,300 font "sans-serif,13" background "white"
set output "docs/images/capacity.svg"
set xlabel "devices, each sending and receiving 0.1 Mbit/s"
set ylabel "round trip in ms, 99th percentile"
set label 1 "limit of the benchmark" at 60,107
plot [0:3300] [0:125] 100 dashtype 2 linecolor "gray40", \
	$capacity with linespoints pointtype 7 pointsize 0.5 linewidth 2 linecolor rgb 0x2a6fb0
unset label 1

set output "docs/images/mesh-cost.svg"
set xlabel "gateways"
set ylabel "kB/s that each gateway sends"
set key bottom right
plot [0:63] [0:10] $mesh using 1:3 title "with 480 devices" with linespoints pointtype 7 linewidth 2 linecolor rgb 0x2a6fb0, \
	$mesh using 1:2 title "idle" with linespoints pointtype 7 linewidth 2 linecolor rgb 0x9aa3ad
unset key

set terminal svg size 720,200 font "sans-serif,13" background "white"
set output "docs/images/power-cut.svg"
set xlabel "seconds until 99 % of 10,000 devices are served"
unset ylabel
set style fill solid noborder
plot [0:30] [2.6:-0.6] $power_cut using ($2/2):0:($2/2):(0.3):5:ytic(1) with boxxyerror linecolor rgb variable, \
	$power_cut using 2:0:3:4 with xerrorbars pointtype 0 linecolor "black"
