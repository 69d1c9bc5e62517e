# The plots of docs/performance.md. Enter the new figures, and run `gnuplot bench/plots.gp` in the top directory.

# From `gatemesh bench capacity --json`: devices and p99_ms of each trial.
$capacity <<END
100 0.493
126 0.668
158 0.549
200 0.62
251 0.666
316 0.633
398 0.752
501 1.03
631 1.02
794 0.805
1000 1.22
1259 1.79
1585 2.42
1995 2.24
2512 5.62
3162 7.84
3981 45.9
5012 136
5012 58
5012 43.6
END

# From TestCostOfEachGatewayIsBounded: gateways, and kB/s of each while idle and with four rekeys a second.
$mesh <<END
3   3.1  7.0
10  4.6  8.5
30  4.3  8.7
60  4.3  8.1
END

unset key
set border 3
set tics nomirror out

set terminal svg size 720,300 font "sans-serif,13" background "white"
set output "docs/images/capacity.svg"
set xlabel "devices, each sending and receiving 0.1 Mbit/s"
set ylabel "round trip in ms, 99th percentile"
set label 1 "limit of the benchmark" at 100,107
plot [0:5200] [0:150] 100 dashtype 2 linecolor "gray40", \
	$capacity with linespoints pointtype 7 pointsize 0.5 linewidth 2 linecolor rgb 0x2a6fb0
unset label 1

set output "docs/images/mesh-cost.svg"
set xlabel "gateways"
set ylabel "kB/s that each gateway sends"
set key bottom right
plot [0:63] [0:10] $mesh using 1:3 title "with 480 devices" with linespoints pointtype 7 linewidth 2 linecolor rgb 0x2a6fb0, \
	$mesh using 1:2 title "idle" with linespoints pointtype 7 linewidth 2 linecolor rgb 0x9aa3ad
unset key
