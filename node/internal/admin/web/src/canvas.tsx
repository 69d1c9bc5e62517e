// The axes and stacked bands of a plot, drawn by uPlot.
import { signal } from "@preact/signals"
import { useLayoutEffect, useRef } from "preact/hooks"
import uPlot from "uplot"
import { clock, dayOfYear, seconds } from "./format"
import { type Band, type Measure, roundUp, type Sample } from "./series"

/** The space around the bands, in pixels. */
export const margin = { top: 8, right: 26, bottom: 26, left: 62 }

export interface CanvasProps {
  samples: Sample[]
  measure: Measure
  bands: Band[]
  since: number
  until: number
  width: number
  height: number
  format: (value: number) => string
  onZoom: (since: number, until: number) => void
}

/** A canvas cannot use CSS variables, so it is drawn again when the theme changes. */
const darkTheme = matchMedia("(prefers-color-scheme: dark)"),
  dark = signal(darkTheme.matches)
darkTheme.addEventListener("change", e => (dark.value = e.matches))

/**
 * Returns the times, and then the upper edge of each band, the top band first. A sample is level, because a slope would show
 * values that were not measured. A gateway without data has no height, and a sample without any data is a gap.
 */
function stack({ samples, measure, bands }: CanvasProps): uPlot.AlignedData {
  const edges = bands.map((): (number | null)[] => [])
  for (const s of samples) {
    let sum = 0
    bands.forEach((b, n) => {
      const edge = s[measure].size ? (sum += s[measure].get(b.name) ?? 0) : null
      edges[n].push(edge, edge)
    })
  }
  return [samples.flatMap(s => [s.from, s.to]), ...edges.reverse()]
}

/** Returns the end of the value axis. The space above the peak is for the label of missing data. */
const topFor = (peak: number | null) => Math.max(peak ?? 0, 1) * 1.2

/** Returns round, whole ticks. */
function ticksUpTo(top: number) {
  const step = roundUp(top / 6)
  return Array.from({ length: Math.floor(top / step) + 1 }, (_, i) => i * step)
}

const timeTick = (time: number, step: number) =>
  step < 60_000 ? seconds(time) : step >= 86_400_000 || clock(time) == "00:00" ? dayOfYear(time) : clock(time)

function optionsOf(element: HTMLElement, current: { current: CanvasProps }): uPlot.Options {
  const { bands, width, height, format } = current.current
  function resolved(colour: string) {
    element.style.color = colour
    return getComputedStyle(element).color
  }
  const line = { stroke: resolved("var(--line)"), width: 1 },
    axis = { stroke: resolved("var(--soft)"), font: "11.5px " + getComputedStyle(element).fontFamily }
  return {
    width,
    height,
    ms: 1,
    padding: [margin.top, margin.right, 0, 0],
    legend: { show: false },
    cursor: { x: false, y: false, points: { show: false }, drag: { setScale: false, dist: 6 } },
    scales: {
      x: { range: () => [current.current.since, current.current.until] },
      y: { range: (_, _min, max) => [0, topFor(max)] },
    },
    axes: [
      {
        ...axis,
        size: margin.bottom,
        space: 68,
        gap: 3,
        grid: { show: false },
        ticks: { ...line, stroke: resolved("var(--edge)"), size: 4 },
        values: (_, times, _axis, _space, step) => times.map(t => timeTick(t, step)),
      },
      {
        ...axis,
        size: margin.left,
        gap: 8,
        grid: line,
        ticks: { show: false },
        splits: (_, _axis, _min, top) => ticksUpTo(top),
        values: (_, ticks) => ticks.map(v => (v ? format(v) : "0")),
      },
    ],
    // Each band is filled down to the axis, and covered by the bands below it.
    series: [{}, ...bands.toReversed().map(b => ({ fill: resolved(b.colour), width: 0, points: { show: false }, pxAlign: 0 }))],
    hooks: {
      setSelect: [
        u => {
          const { left, width } = u.select
          u.setSelect({ left: 0, top: 0, width: 0, height: 0 }, false)
          if (width) current.current.onZoom(u.posToVal(left, "x"), u.posToVal(left + width, "x"))
        },
      ],
    },
  }
}

export function Canvas(props: CanvasProps) {
  const element = useRef<HTMLDivElement>(null),
    plot = useRef<uPlot>(undefined),
    current = useRef(props)
  current.current = props
  const { samples, bands, since, until, width, height } = props
  useLayoutEffect(() => {
    const u = (plot.current = new uPlot(optionsOf(element.current!, current), stack(props), element.current!))
    return () => u.destroy()
  }, [bands.map(b => b.name + b.colour).join(), dark.value])
  useLayoutEffect(() => plot.current!.setData(stack(props)), [samples, since, until])
  useLayoutEffect(() => plot.current!.setSize({ width, height }), [width, height])
  return <div ref={element} class="canvas" />
}
