# The plots of docs/performance.md. Enter the new figures, and run `gnuplot bench/plots.gp` in the top directory.

# From `gatemesh bench capacity --json`: devices and p99_ms of each trial.
$capacity <<END
100 0.483
126 0.249
158 0.285
200 0.295
251 0.347
316 0.337
398 0.395
501 0.399
631 0.54
794 0.6
1000 0.637
1259 0.515
1585 0.856
1995 0.995
2512 1.48
3162 2.77
3981 5.76
5012 36
5012 41.4
5012 43.4
END

# From TestCostOfEachGatewayIsBounded: gateways, and kB/s of each while idle and with four rekeys a second.
$mesh <<END
3   3.1  7.0
10  4.6  8.5
30  4.3  8.7
60  4.3  8.1
END

# From the table of idle devices: thousands of devices, anonymous MB and % of a core of each gateway.
$three <<END
0    15   1.2
10   66   6.4
30  164  17.8
60  324  32.2
END
$six <<END
10   54   4.1
30  132  11.8
END

unset key
set border 3
set tics nomirror out

set terminal svg size 720,300 font "sans-serif,13" background "white"
set output "docs/images/capacity.svg"
set xlabel "devices, each sending and receiving 0.1 Mbit/s"
set ylabel "round trip in ms, 99th percentile"
set label 1 "limit of the benchmark" at 100,107
plot [0:5200] [0:125] 100 dashtype 2 linecolor "gray40", \
	$capacity with linespoints pointtype 7 pointsize 0.5 linewidth 2 linecolor rgb 0x2a6fb0
unset label 1

set output "docs/images/mesh-cost.svg"
set xlabel "gateways"
set ylabel "kB/s that each gateway sends"
set key bottom right
plot [0:63] [0:10] $mesh using 1:3 title "with 480 devices" with linespoints pointtype 7 linewidth 2 linecolor rgb 0x2a6fb0, \
	$mesh using 1:2 title "idle" with linespoints pointtype 7 linewidth 2 linecolor rgb 0x9aa3ad
unset key

set output "docs/images/fleet.svg"
set multiplot layout 1,2
set xlabel "thousands of idle devices"
set key top left reverse Left
do for [column = 2:3] {
	set ylabel (column == 2 ? "anonymous MB of each gateway" : "% of a core of each gateway")
	plot [0:63] [0:*] $three using 1:column title "three gateways" with linespoints pointtype 7 linewidth 2 linecolor rgb 0x2a6fb0, \
		$six using 1:column title "six gateways" with linespoints pointtype 5 linewidth 2 linecolor rgb 0x2f9483
}
unset multiplot
unset key
