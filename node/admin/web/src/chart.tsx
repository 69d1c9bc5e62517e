// A time series chart with its current value.
import { useMemo, useState } from "preact/hooks"
import { clock, dayOfYear, moment } from "./format"
import type { LoadSample } from "./types"
import type { Children } from "./ui"

interface ChartProps {
  title: string
  samples: LoadSample[] // the oldest first; the last one is now
  value: (s: LoadSample) => number
  format: (value: number) => string
  step: number // the y axis ends at a round multiple of this
  detail: (s: LoadSample) => Children
  marks: string[] // times at which something happened
  past?: Past // if unset, the chart ends now
}

/** A selected period. Each sample is the average of the interval that starts at its time. Times are in milliseconds. */
interface Past {
  since: number
  until: number
  step: number
  changes: string[] // times of minor marks
  onZoom: (since: number, until: number) => void
}

/** The SVG's viewBox size. The chart is stretched to the available space. */
const width = 600,
  height = 100

/** The minimum period shown, in milliseconds. */
const minSpan = 20 * 60_000

function roundUp(n: number) {
  const power = 10 ** Math.floor(Math.log10(Math.max(n, 1)))
  return [2, 4, 6, 10].map(f => f * power).find(top => top >= n)!
}

export function Chart({ title, samples, value, format, step, detail, marks, past }: ChartProps) {
  const [pointed, setPointed] = useState<number>(), // a time
    [pressed, setPressed] = useState<number>()
  const times = useMemo(() => samples.map(s => Date.parse(s.time)), [samples])
  const end = past?.until ?? times.at(-1)!,
    span = past ? end - past.since : Math.max(end - times[0], minSpan)
  const values = samples.map(value),
    peak = Math.max(...values),
    top = roundUp((peak * 1.05) / step) * step
  const x = (time: number) => +(width * Math.min(1, Math.max(0, 1 - (end - time) / span))).toFixed(1)
  const y = (i: number) => +(height * (1 - values[i] / top)).toFixed(1)
  const line = "M" + times.map((t, i) => `${x(t)} ${y(i)}${past ? "H" + x(t + past.step) : ""}`).join("L")
  const lines = (at: string[]) =>
    at
      .map(Date.parse)
      .filter(t => t > end - span)
      .map(t => `M${x(t)} 0V${height}`)
      .join("")
  function timeOf(e: PointerEvent) {
    const box = (e.currentTarget as Element).getBoundingClientRect()
    return end - span * (1 - (e.clientX - box.left) / box.width)
  }
  function leave() {
    setPointed(undefined)
    setPressed(undefined)
  }
  function press(e: PointerEvent) {
    if (!past || e.button) return
    ;(e.currentTarget as Element).setPointerCapture(e.pointerId)
    setPressed(timeOf(e))
  }
  function release(e: PointerEvent) {
    if (pressed === undefined) return
    const at = timeOf(e)
    if (Math.abs(at - pressed) < span / 100) past!.onZoom(at - span / 16, at + span / 16)
    else past!.onZoom(Math.min(at, pressed), Math.max(at, pressed))
    leave()
  }
  const middle = (i: number) => times[i] + (past?.step ?? 0) / 2
  const nearest = (time: number) =>
    times.reduce((best, _, i) => (Math.abs(middle(i) - time) < Math.abs(middle(best) - time) ? i : best), 0)
  const at = pointed !== undefined ? nearest(pointed) : past ? values.lastIndexOf(peak) : samples.length - 1
  const tick = span > 3 * 86_400_000 ? dayOfYear : clock,
    when = past ? moment : clock
  return (
    <section class="card chart">
      <h2>
        {title}
        {pointed !== undefined ? " at " + when(times[at]) : past && " at most"}
      </h2>
      <p>
        <b>{format(values[at])}</b> {detail(samples[at])}
      </p>
      <div
        class={past ? "plot zoom" : "plot"}
        onPointerMove={e => setPointed(timeOf(e))}
        onPointerLeave={leave}
        onPointerDown={press}
        onPointerUp={release}>
        <svg
          viewBox={`0 0 ${width} ${height}`}
          preserveAspectRatio="none"
          role="img"
          aria-label={`At most ${format(peak)} since ${when(times[0])}`}>
          <path class="grid" d={`M0 0H${width}M0 ${height / 2}H${width}M0 ${height}H${width}`} />
          <path class="area" d={`${line}V${height}H${x(times[0])}Z`} />
          {pressed !== undefined && (
            <path class="area" d={`M${x(pressed)} 0H${x(pointed ?? pressed)}V${height}H${x(pressed)}Z`} />
          )}
          {past && <path class="mark change" d={lines(past.changes)} />}
          <path class="mark" d={lines(marks)} />
          <path class="line" d={line} />
          <path class="dot" d={`M${x(middle(at))} ${y(at)}h0`} />
        </svg>
        <span>{format(top)}</span>
      </div>
      <div class="axis">
        {[1, 0.75, 0.5, 0.25].map(back => (
          <span>{tick(end - span * back)}</span>
        ))}
        <span>{past ? tick(end) : "now"}</span>
      </div>
    </section>
  )
}
