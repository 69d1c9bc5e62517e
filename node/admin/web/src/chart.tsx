// A figure, and how it got there.
import { useMemo, useState } from "preact/hooks"
import { clock } from "./format"
import type { LoadSample } from "./types"
import type { Children } from "./ui"

interface ChartProps {
  title: string
  samples: LoadSample[] // the oldest first; the last one is now
  value: (s: LoadSample) => number
  format: (value: number) => string
  step: number // the scale's top is a round multiple of it
  detail: (s: LoadSample) => Children
  marks: string[] // times at which something happened
}

/** The drawing's own units. It is stretched to the room that it gets. */
const width = 600,
  height = 100

/** A gateway that has just started still shows this many milliseconds. */
const minSpan = 20 * 60_000

function roundUp(n: number) {
  const power = 10 ** Math.floor(Math.log10(Math.max(n, 1)))
  return [2, 4, 6, 10].map(f => f * power).find(top => top >= n)!
}

export function Chart({ title, samples, value, format, step, detail, marks }: ChartProps) {
  const [pointed, setPointed] = useState<number>()
  const times = useMemo(() => samples.map(s => Date.parse(s.time)), [samples])
  const end = times.at(-1)!,
    span = Math.max(end - times[0], minSpan)
  const peak = Math.max(...samples.map(value)),
    top = roundUp((peak * 1.05) / step) * step
  const x = (time: number) => +(width * (1 - (end - time) / span)).toFixed(1)
  const y = (s: LoadSample) => +(height * (1 - value(s) / top)).toFixed(1)
  const line = "M" + samples.map((s, i) => `${x(times[i])} ${y(s)}`).join("L")
  function point(e: PointerEvent) {
    const box = (e.currentTarget as Element).getBoundingClientRect(),
      time = end - span * (1 - (e.clientX - box.left) / box.width)
    setPointed(times.reduce((best, t, i) => (Math.abs(t - time) < Math.abs(times[best] - time) ? i : best), 0))
  }
  const at = Math.min(pointed ?? Infinity, samples.length - 1),
    shown = samples[at]
  return (
    <section class="card chart">
      <h2>
        {title}
        {pointed !== undefined && " at " + clock(times[at])}
      </h2>
      <p>
        <b>{format(value(shown))}</b> {detail(shown)}
      </p>
      <div class="plot" onPointerMove={point} onPointerLeave={() => setPointed(undefined)}>
        <svg
          viewBox={`0 0 ${width} ${height}`}
          preserveAspectRatio="none"
          role="img"
          aria-label={`At most ${format(peak)} since ${clock(times[0])}`}>
          <path class="grid" d={`M0 0H${width}M0 ${height / 2}H${width}M0 ${height}H${width}`} />
          <path class="area" d={`${line}V${height}H${x(times[0])}Z`} />
          <path
            class="mark"
            d={marks
              .map(Date.parse)
              .filter(t => t > end - span)
              .map(t => `M${x(t)} 0V${height}`)
              .join("")}
          />
          <path class="line" d={line} />
          <path class="dot" d={`M${x(times[at])} ${y(shown)}h0`} />
        </svg>
        <span>{format(top)}</span>
      </div>
      <div class="axis">
        {[1, 0.75, 0.5, 0.25].map(back => (
          <span>{clock(end - span * back)}</span>
        ))}
        <span>now</span>
      </div>
    </section>
  )
}
