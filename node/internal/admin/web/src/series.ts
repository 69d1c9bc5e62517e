// The data of the plots: samples by gateway, the gateways' colours, and the events to mark.
import { computed } from "@preact/signals"
import { gateways } from "./live"
import type { History, HistoryEvent, Line, LoadSample, Shares } from "./types"

/** The load in an interval. Times are in milliseconds. */
export interface Sample {
  from: number
  to: number
  at?: number // the time of a single measurement; unset for an average over the interval
  devices: Map<string, number> // by gateway; a missing gateway is unknown, not zero
  traffic: Map<string, number> // likewise, in bits per second
  rx: number // bytes per second
  tx: number
  loss: Map<string, number> // of one device, in percent; under the gateway that carried most of its traffic
  roundTrip: Map<string, number> // likewise, in milliseconds
  line?: Line | null
}

export type Measure = "devices" | "traffic" | "loss" | "roundTrip"

type Load = { rx: number; tx: number; by_gateway: Shares; line?: Line | null }

function sampleOf(from: number, to: number, s: Load, seconds: number): Sample {
  const scaled = (shares: Shares["devices"], by: number) => new Map(Object.entries(shares ?? {}).map(([g, v]) => [g, v * by]))
  const { devices, traffic } = s.by_gateway
  const busiest = Object.entries(traffic ?? {}).sort((a, b) => b[1] - a[1])[0]?.[0]
  const only = (known?: number, value = 0) => new Map(known && busiest ? [[busiest, value]] : [])
  return {
    from,
    to,
    devices: scaled(devices, 1),
    traffic: scaled(traffic, 8 / seconds),
    rx: s.rx / seconds,
    tx: s.tx / seconds,
    loss: only(s.line?.packets, s.line?.loss_percent),
    roundTrip: only(s.line?.round_trip_ms, s.line?.round_trip_ms),
    line: s.line,
  }
}

/** Returns a sample for each interval. `now` is the gateway's time, at which the last interval may be incomplete. */
export const recordedSamples = (h: History, now: number) =>
  (h.traffic ?? []).map(s => {
    const begin = Date.parse(s.time),
      end = begin + h.step * 1000,
      created = h.created ? Date.parse(h.created) : 0,
      from = created < end ? Math.max(begin, created) : begin,
      lasted = Math.min(end - from, Math.max(10_000, now - from))
    return sampleOf(from, from + lasted, s, lasted / 1000)
  })

/** A running gateway reports measurements that are at most six minutes apart. A longer distance is a gap. */
const maxDistance = 7 * 60_000

/** Returns a sample for each measurement, which reaches halfway to its neighbours. */
function measuredSamples(load: LoadSample[]) {
  const times = load.map(s => Date.parse(s.time))
  const halfway = (at: number, other = at) => (Math.abs(other - at) > maxDistance ? at : (at + other) / 2)
  return load.map((s, i) => ({
    ...sampleOf(halfway(times[i], times[i - 1]), halfway(times[i], times[i + 1]), s, 1),
    at: times[i],
  }))
}

/** Puts a sample without data into each period between two samples. */
const withGaps = (samples: Sample[]) =>
  samples.flatMap((s, i): Sample[] =>
    i && samples[i - 1].to < s.from
      ? [sampleOf(samples[i - 1].to, s.from, { rx: 0, tx: 0, by_gateway: { devices: {}, traffic: {} } }, 1), s]
      : [s],
  )

/** Returns the last day. A gateway's measurements only go back to its start, so the history supplies the earlier samples. */
export function lastDaySamples(now: LoadSample, load: LoadSample[], h?: History) {
  const rated = (s: LoadSample) => Object.keys(s.by_gateway.traffic ?? {}).length > 0 // the first measurement has no rates
  const measured = measuredSamples([...load.filter(s => rated(s) && Date.parse(s.time) < Date.parse(now.time)), now]),
    start = measured[0].from
  const recorded = (h ? recordedSamples(h, Infinity) : []).filter(s => s.from < start && s.to <= Date.parse(h!.until))
  // The interval in which a new cluster started has no load before the first measurement.
  const earlier = recorded.some(s => hasData(s) && s.to <= start) ? trimmed(recorded) : []
  return withGaps([...earlier.map(s => ({ ...s, to: Math.min(s.to, start) })), ...measured])
}

const hasData = (s: Sample) => s.devices.size + s.traffic.size > 0

/** Drops the samples before the first one that has data, unless none has. */
export const trimmed = (samples: Sample[]) => samples.slice(Math.max(0, samples.findIndex(hasData)))

export const total = (shares: Map<string, number>) => [...shares.values()].reduce((a, b) => a + b, 0)

/** Returns the smallest of 1, 2, 5, 10, 20, … that is at least n. */
export function roundUp(n: number) {
  const power = 10 ** Math.floor(Math.log10(Math.max(n, 1)))
  return [1, 2, 5, 10].map(f => f * power).find(round => round >= n)!
}

export const byName = (a: string, b: string) => a.localeCompare(b, "en", { numeric: true })

/** The number of --series variables in plots.css. */
const colours = 16

const colourAt = (index: number) => `var(--series-${Math.max(0, index) % colours})`

/** Reports whether there are more gateways than colours. Plots and the map then show them in groups. */
export const isLarge = () => gateways.value.length > colours

/** The names of the gateways in each group. The groups are the sites, unless there are too many or too few of those. */
export const groups = computed(() => {
  const sites = new Set(gateways.value.map(g => g.site)).size,
    all = new Map<string, string[]>()
  for (const g of gateways.value.toSorted((a, b) => byName(a.site, b.site))) {
    const group = sites == 1 || sites >= colours ? "All gateways" : g.site || "No site"
    all.set(group, [...(all.get(group) ?? []), g.name])
  }
  return [...all]
})

/** Returns an index of `groups`. Former gateways follow the last group. */
function groupOf(name: string) {
  const index = groups.value.findIndex(([, members]) => members.includes(name))
  return index < 0 ? groups.value.length : index
}

/** Returns the CSS colour of a gateway or its group. `former` lists gateways that are no longer members. */
export function colourOf(name: string, former: string[] = []) {
  if (isLarge()) return colourAt(groupOf(name))
  const members = gateways.value.map(g => g.name).sort(byName)
  return colourAt([...members, ...former].indexOf(name))
}

/** One gateway in a plot. Between `since` and `until` it was a member, so a sample without it is missing data. */
export interface Band {
  name: string
  colour: string
  since: number
  until: number
}

/** Returns the gateways that have data in the samples, and the members that should have. `only` selects one gateway. */
export function bandsOf(samples: Sample[], only?: string): Band[] {
  const periods = new Map<string, { since: number; until: number }>()
  for (const s of samples)
    for (const name of [...s.devices.keys(), ...s.traffic.keys()])
      periods.set(name, { since: periods.get(name)?.since ?? s.from, until: s.to })
  const former = [...periods.keys()].filter(name => !gateways.value.some(g => g.name == name)).sort(byName)
  for (const g of gateways.value) {
    const since = Math.min(periods.get(g.name)?.since ?? Infinity, g.admitted ? Date.parse(g.admitted) : Infinity)
    if (since <= (samples.at(-1)?.to ?? 0)) periods.set(g.name, { since, until: Infinity })
  }
  return [...periods]
    .filter(([name]) => !only || name == only)
    .sort(([a], [b]) => byName(a, b))
    .map(([name, period]) => ({ name, colour: colourOf(name, former), ...period }))
}

/** Returns the gateways that carried a device's traffic. A device uses one gateway at a time, so the others are not missing. */
export const deviceBands = (samples: Sample[]) =>
  bandsOf(samples)
    .filter(b => samples.some(s => s.traffic.has(b.name)))
    .map(b => ({ ...b, since: Infinity }))

/** Returns the bands and samples to draw. In a large cluster, it sums them by group unless each band can have its own colour. */
export function grouped(bands: Band[], samples: Sample[], measure: Measure) {
  if (!isLarge()) return { bands, samples }
  if (bands.length <= colours) return { bands: bands.map((b, i) => ({ ...b, colour: colourAt(i) })), samples }
  const sums = [...groups.value.map(([name]) => name), "Former gateways"].flatMap((name, i) => {
    const parts = bands.filter(b => groupOf(b.name) == i),
      since = Math.min(...parts.map(b => b.since)),
      until = Math.max(...parts.map(b => b.until))
    return parts.length ? { name, colour: colourAt(i), since, until, parts } : []
  })
  function summed(shares: Map<string, number>) {
    const out = new Map<string, number>()
    for (const { name, parts } of sums)
      for (const b of parts) if (shares.has(b.name)) out.set(name, (out.get(name) ?? 0) + shares.get(b.name)!)
    return out
  }
  return { bands: sums, samples: samples.map(s => ({ ...s, [measure]: summed(s[measure]) })) }
}

export const isMissing = (band: Band, s: Sample, measure: Measure) =>
  !s[measure].has(band.name) && s.from >= band.since && s.to <= band.until

/** An event on the time axis. */
export interface Mark {
  time: number
  label: string
  text: string
  trouble: boolean
}

/** The labels of the kinds of event that are marked. Where labels compete for space, the earlier kind wins. */
const labels: Record<string, string> = {
  "cut off": "GATEWAY cut off",
  failed: "GATEWAY failed",
  failover: "Failover from GATEWAY",
  unreachable: "GATEWAY unreachable",
  suspended: "GATEWAY suspended",
  unready: "GATEWAY not ready",
  evicted: "GATEWAY evicted",
  drain: "GATEWAY drained",
  recovered: "GATEWAY restarted",
  stopped: "GATEWAY stopped",
  joined: "GATEWAY joined",
  started: "GATEWAY started",
  up: "GATEWAY is back",
  spread: "Rebalanced",
  firing: "Alert",
  probe: "Probe of GATEWAY",
  drained: "Drain incomplete",
  expired: "Devices expired",
}

/** Returns the marks for events, the most important first. */
export const marksOf = (events?: HistoryEvent[] | null): Mark[] =>
  Object.entries(labels).flatMap(([kind, label]) =>
    (events ?? [])
      .filter(e => e.kind == kind)
      .reverse()
      .map(e => ({
        time: Date.parse(e.time),
        label: label.replace("GATEWAY", () => e.gateway ?? ""),
        text: e.text,
        trouble: e.trouble,
      })),
  )
