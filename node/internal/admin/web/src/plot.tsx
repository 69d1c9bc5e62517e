// Plots of devices and traffic, stacked by gateway, with their events and values.
import { useLayoutEffect, useMemo, useRef, useState } from "preact/hooks"
import { Canvas, margin } from "./canvas"
import { More } from "./form"
import { clock, dayOfYear, duration, names, number, percent, rate, seconds } from "./format"
import { around, historyLink, params } from "./route"
import { type Band, grouped, isMissing, type Mark, type Measure, type Sample, total } from "./series"
import type { Children } from "./ui"

interface PlotsProps {
  samples: Sample[] // the oldest first; not empty
  bands: Band[]
  marks: Mark[]
  changes?: number[] // the times of changes by administrators
  since: number
  until: number
  live?: boolean // the last sample is the present, and is shown by default in place of the peak
  details: Partial<Record<Measure, (s: Sample) => Children>> // the plots to show, each with the text beside its total
  onZoom: (since: number, until: number) => void
}

/** Shows plots that share one time axis and one cursor. */
export function Plots(props: PlotsProps) {
  const [pointed, setPointed] = useState<number>() // a time
  return (
    <div class={props.live ? "columns" : "stack"}>
      {(Object.keys(props.details) as Measure[]).map(measure => (
        <Plot key={measure} {...props} measure={measure} pointed={pointed} onPoint={setPointed} />
      ))}
    </div>
  )
}

interface PlotProps extends PlotsProps {
  measure: Measure
  pointed?: number
  onPoint: (time?: number) => void
}

const titles = { devices: "Connected devices", traffic: "Traffic", loss: "Upload loss", roundTrip: "Round trip" }
const formats = {
  devices: (n: number) => number(n < 10 ? +n.toFixed(1) : Math.round(n)),
  traffic: (bits: number) => rate(bits / 8),
  loss: percent,
  roundTrip: duration,
}

const middle = (s: Sample) => s.at ?? (s.from + s.to) / 2

/** Returns the index of the sample with the highest score; the last of equals. */
function indexOfBest(samples: Sample[], score: (s: Sample) => number) {
  const scores = samples.map(score)
  return scores.lastIndexOf(Math.max(...scores))
}

const periodOf = (s: Sample) =>
  `${dayOfYear(s.from)}, ${s.at ? seconds(s.at) : `${clock(s.from)}–${clock(Math.max(s.to, s.from + 60_000))}`}`

/** Returns a gateway's value as text. A dash means that the gateway had no part in the sample. */
function valueOf(band: Band, s: Sample, measure: Measure) {
  const value = s[measure].get(band.name)
  return value !== undefined ? formats[measure](value) : isMissing(band, s, measure) ? "no data" : "–"
}

function useWidth() {
  const ref = useRef<HTMLDivElement>(null),
    [width, setWidth] = useState(0)
  useLayoutEffect(() => {
    setWidth(ref.current!.clientWidth)
    const observer = new ResizeObserver(([e]) => setWidth(Math.floor(e.contentRect.width)))
    observer.observe(ref.current!)
    return () => observer.disconnect()
  }, [])
  return [ref, width] as const
}

function Plot(props: PlotProps) {
  const { samples, bands, measure, pointed, live } = props
  const [ref, width] = useWidth()
  const drawn = useMemo(() => grouped(bands, samples, measure), [bands, samples])
  const index =
    pointed !== undefined
      ? indexOfBest(samples, s => -Math.max(s.from - pointed, pointed - s.to, 0))
      : live
        ? samples.length - 1
        : indexOfBest(samples, s => (s[measure].size ? total(s[measure]) : -1))
  const sample = samples[index],
    known = sample[measure].size > 0,
    sum = known ? formats[measure](total(sample[measure])) : "No data"
  const values = drawn.bands.map(b => `${b.name} ${valueOf(b, drawn.samples[index], measure)}`),
    events = props.marks.filter(m => m.time >= sample.from && m.time < sample.to).map(m => m.label)
  const text = [`${periodOf(sample)}: ${sum}`, values.join(", "), ...new Set(events)].join("; ")
  return (
    <section class="card chart">
      <header>
        <h2>{titles[measure]}</h2>
        <small>{pointed !== undefined ? periodOf(sample) : live ? "now" : "peak: " + periodOf(sample)}</small>
      </header>
      <p>
        <b>{sum}</b> {known && props.details[measure]!(sample)}
      </p>
      <div ref={ref} class="plot">
        {width > 0 && <Drawing {...props} drawn={drawn} width={width} index={index} text={text} />}
      </div>
      <Legend bands={drawn.bands} sample={drawn.samples[index]} measure={measure} />
      {drawn.bands.length < bands.length && (
        <More label="Each gateway">
          <Legend bands={bands} sample={sample} measure={measure} />
        </More>
      )}
    </section>
  )
}

const Legend = ({ bands, sample, measure }: { bands: Band[]; sample: Sample; measure: Measure }) => (
  <ul class="legend">
    {bands.map(b => (
      <li key={b.name} class={isMissing(b, sample, measure) ? "missing" : ""}>
        <i style={{ color: b.colour }} />
        <span>{b.name}</span> <b>{valueOf(b, sample, measure)}</b>
      </li>
    ))}
  </ul>
)

/** The plot itself. For keyboards and screen readers it is a slider over the samples, with `text` as its value. */
function Drawing(props: PlotProps & { drawn: ReturnType<typeof grouped>; width: number; index: number; text: string }) {
  const { samples, measure, since, until, width, index, live, onPoint, onZoom } = props
  const inner = width - margin.left - margin.right,
    span = until - since,
    mouse = useRef(false)
  const x = (time: number) => inner * Math.min(1, Math.max(0, (time - since) / span))
  const timeAt = (e: MouseEvent) =>
    since + (span * (e.clientX - (e.currentTarget as Element).getBoundingClientRect().left - margin.left)) / inner
  const zoomAround = (time: number) => onZoom(time - span / 16, time + span / 16)
  function point(e: PointerEvent) {
    mouse.current = e.pointerType == "mouse" // a tap only shows the values
    onPoint(Math.min(until, Math.max(since, timeAt(e))))
  }
  function press(e: KeyboardEvent) {
    const steps = {
      ArrowLeft: -1,
      ArrowDown: -1,
      ArrowRight: 1,
      ArrowUp: 1,
      PageDown: -12,
      PageUp: 12,
      Home: -Infinity,
      End: Infinity,
    }
    const step = steps[e.key as keyof typeof steps]
    if (e.altKey || e.ctrlKey || e.metaKey) return
    if (e.key == "Enter") zoomAround(middle(samples[index]))
    if (!step) return
    e.preventDefault()
    onPoint(middle(samples[Math.min(samples.length - 1, Math.max(0, index + step))]))
  }
  const marks = placeMarks(
    props.marks.filter(m => m.time >= since && m.time <= until),
    x,
    inner,
  )
  return (
    <>
      <Labels marks={marks} />
      <div
        class="zoom"
        role="slider"
        tabIndex={0}
        aria-label={`${titles[measure]} by gateway, over time`}
        aria-description="The arrow keys move through time, and Enter zooms in."
        aria-valuemin={0}
        aria-valuemax={samples.length - 1}
        aria-valuenow={index}
        aria-valuetext={props.text}
        onPointerDown={point}
        onPointerMove={point}
        onPointerLeave={e => e.pointerType == "mouse" && onPoint()}
        onClick={e => mouse.current && zoomAround(timeAt(e))}
        onKeyDown={press}
        onFocus={() => onPoint(props.pointed ?? middle(samples[index]))} // or a screen reader would announce every update
        onBlur={() => onPoint()}>
        <Layer>
          {gapsOf(props).map(gap => (
            <div class="gap" style={{ left: x(gap.from) + "px", width: x(gap.to) - x(gap.from) + "px" }}>
              <span>No data from {gap.of}</span>
            </div>
          ))}
        </Layer>
        <Canvas {...props} {...props.drawn} format={formats[measure]} height={live || width < 500 ? 180 : 220} />
        <Layer>
          {props.changes?.map(time => (
            <i class="change" style={{ left: x(time) + "px" }} />
          ))}
          {marks.map(m => (
            <i class={m.trouble ? "mark warn" : "mark idle"} style={{ left: m.x + "px" }} />
          ))}
          {props.pointed !== undefined && <i class="cursor" style={{ left: x(middle(samples[index])) + "px" }} />}
        </Layer>
      </div>
    </>
  )
}

/** Covers the area of the bands. */
const Layer = ({ children }: { children: Children }) => (
  <div class="layer" style={{ inset: `${margin.top}px ${margin.right}px ${margin.bottom}px ${margin.left}px` }}>
    {children}
  </div>
)

/** Returns the periods in which gateways have no data. `of` names those gateways. */
function gapsOf({ samples, bands, measure }: PlotProps) {
  const gaps: { from: number; to: number; of: string }[] = []
  for (const s of samples) {
    const missing = bands.filter(b => isMissing(b, s, measure)).map(b => b.name)
    if (!missing.length) continue
    const of = names(missing, 3),
      last = gaps.at(-1)
    if (last?.of == of && last.to == s.from) last.to = s.to
    else gaps.push({ from: s.from, to: s.to, of })
  }
  return gaps
}

/** A mark at its position, in pixels. Its label covers `from` to `to` in a row, if there was room for it. */
interface PlacedMark extends Mark {
  x: number
  room?: { row: number; from: number; to: number }
}

const labelRows = [0, 1],
  maxLabel = 170 // pixels

/** Positions marks, the most important first. A mark that is too close to an earlier mark is added to that mark's text. */
function placeMarks(marks: Mark[], xOf: (time: number) => number, width: number) {
  const placed: PlacedMark[] = []
  for (const mark of marks) {
    const x = xOf(mark.time),
      text = `${seconds(mark.time)} ${mark.text}`,
      near = placed.find(p => Math.abs(p.x - x) < 6)
    if (near) {
      near.text += "\n" + text
      near.trouble ||= mark.trouble
      continue
    }
    // A label starts or ends at its line. A line in the upper row must not cross a label in the lower row.
    const length = Math.min(maxLabel, 14 + 6.6 * mark.label.length)
    const room = labelRows
      .flatMap(row => [x, x - length].map(from => ({ row, from, to: from + length })))
      .find(
        r =>
          r.from >= -margin.left &&
          r.to <= width + margin.right &&
          placed.every(({ room: o, x: line }) => {
            if (o?.row == r.row) return r.to + 4 <= o.from || r.from - 4 >= o.to
            return !o || (o.row > r.row ? line < r.from || line > r.to : x < o.from || x > o.to)
          }),
      )
    placed.push({ ...mark, text, x, room })
  }
  return placed.sort((a, b) => a.x - b.x)
}

/** The labels above the marks. Each links to the history around its event. */
const Labels = ({ marks }: { marks: PlacedMark[] }) => (
  <div class="labels" style={{ marginLeft: margin.left + "px" }}>
    {marks.map(
      ({ room, ...m }) =>
        room && (
          <div
            class={`${m.trouble ? "warn" : "idle"} row${room.row} ${room.from < m.x ? "before" : ""}`}
            style={{ left: m.x + "px" }}>
            <a
              href={historyLink({ ...params.value, last: "", ...around(new Date(m.time).toISOString()) })}
              title={m.text.split("\n").slice(0, 12).join("\n")}
              style={{ maxWidth: room.to - room.from + "px" }}>
              {m.label}
            </a>
          </div>
        ),
    )}
  </div>
)
