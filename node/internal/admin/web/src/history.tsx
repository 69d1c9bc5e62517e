// The history page. The URL holds the subject and period, so "back" undoes a zoom and links can be shared.
import { useLayoutEffect, useMemo, useRef, useState } from "preact/hooks"
import { may, urlOf } from "./api"
import { useSettings, What } from "./audit"
import { flowsLink } from "./flows"
import { valuesOf } from "./form"
import { bytes, count, date, duration, localTime, moment, number, rate, readable, seconds, timeZone } from "./format"
import { gateways, overview, useRead } from "./live"
import { Plots } from "./plot"
import { around, go, historyLink, params } from "./route"
import { bandsOf, deviceBands, lastDaySamples, marksOf, recordedSamples, type Sample, trimmed } from "./series"
import type { AuditRecord, History, SessionRecord } from "./types"
import { Card, type Children, Empty, Heading, Icon, Loaded, Note, Pager, pageSize, Said, Table, Trouble } from "./ui"

const minute = 60_000,
  day = 24 * 60 * minute
const spans: Record<string, [label: string, ms: number]> = {
  hour: ["Last hour", 60 * minute],
  day: ["Last day", day],
  week: ["Last week", 7 * day],
  "90d": ["Last 90 days", 90 * day],
}

const iso = (ms: number) => new Date(ms).toISOString().replace(".000", "")
const linkWith = (changes: Record<string, string>) => historyLink({ ...params.value, ...changes })

/** Shows a period of whole minutes, at least ten. A period that reaches the present stays live. */
export function zoom(since: number, until: number) {
  const lacking = Math.max(0, 10 * minute - (until - since)) / 2
  const from = Math.floor(Math.min(since - lacking, Date.now() - 10 * minute) / minute) * minute,
    to = Math.ceil((until + lacking) / minute) * minute
  go(linkWith({ last: "", since: iso(from), until: to < Date.now() ? iso(to) : "" }))
}

export function HistoryPage() {
  const { of = "", last = "", until = "" } = params.value
  const span = params.value.since || until ? "" : Object.hasOwn(spans, last) ? last : "day"
  // The start advances in steps; otherwise every response would trigger another request.
  const since = span ? iso(Math.floor((Date.now() - spans[span][1]) / (5 * minute)) * 5 * minute) : (params.value.since ?? "")
  const read = useRead(urlOf("showHistory", { of, since, until }), { on: ["gateways"], gap: 2000, every: 10_000 })
  return (
    <>
      <Heading title="History" lead={`What all gateways have recorded. Time zone: ${timeZone()}.`}>
        <a
          class="button"
          href={flowsLink({ device: of.startsWith("device/") && of.slice("device/".length), since: params.value.since, until })}>
          Flow log
        </a>
      </Heading>
      <Selection {...{ of, span, since, until }} />
      {read.error && read.error.code != "unreachable" ? (
        <Trouble error={read.error} />
      ) : (
        <Loaded read={read}>{h => <Answer h={h} until={until} fit={!!span} />}</Loaded>
      )}
    </>
  )
}

function Selection({ of, span, ...time }: { of: string; span: string; since: string; until: string }) {
  const [typed, setTyped] = useState(of),
    form = useRef<HTMLFormElement>(null)
  // Refill the fields only when the URL changes, so that the clock does not disturb typing.
  const first = useMemo(() => time, [params.value])
  useLayoutEffect(() => {
    setTyped(of)
    for (const name of ["since", "until"] as const) form.current![name].value = localTime(first[name])
  }, [params.value])
  const devices = useRead(typed != of && urlOf("listDevices", { q: typed, limit: 8 }), { on: [], every: Infinity }).data
  function submit(e: SubmitEvent) {
    e.preventDefault()
    const v = valuesOf(form.current!)
    const same = v.since == localTime(first.since) && v.until == localTime(first.until)
    const utc = (local: string) => local && iso(Date.parse(local))
    go(linkWith(same ? { of: v.of } : { of: v.of, last: "", since: utc(v.since), until: utc(v.until) }))
  }
  return (
    <form ref={form} class="selection" onSubmit={submit}>
      <label class="field">
        Device or gateway
        <input
          type="search"
          name="of"
          list="subjects"
          placeholder="All"
          autocomplete="off"
          autocapitalize="none"
          spellcheck={false}
          maxLength={200}
          value={typed}
          onInput={e => setTyped(e.currentTarget.value)}
        />
      </label>
      <datalist id="subjects">
        {[...gateways.value, ...(devices ?? [])].map(x => (
          <option value={x.name} />
        ))}
      </datalist>
      <div class="field">
        <label for="span">Time</label>
        <select id="span" value={span} onChange={e => go(linkWith({ last: e.currentTarget.value, since: "", until: "" }))}>
          {Object.entries(spans).map(([value, [label]]) => (
            <option value={value}>{label}</option>
          ))}
          {!span && <option value="">Custom</option>}
        </select>
      </div>
      <label class="field">
        From
        <input type="datetime-local" name="since" max="9999-12-31T23:59" />
      </label>
      <label class="field">
        Until
        <input type="datetime-local" name="until" max="9999-12-31T23:59" />
      </label>
      <button class="primary">Show</button>
    </form>
  )
}

const maxChanges = 500

/** Reports whether a record is a user's change that may be relevant to the history shown. */
const bearsOn = (r: AuditRecord, { device }: History) =>
  !r.actor.startsWith("gateway ") &&
  !/^(login |setting alert-)/.test(r.object) &&
  (!device || !r.object.startsWith("device ") || r.object.split(" ").includes(device))

/** A cluster of up to this age has too few intervals for a plot. Its history shows the overview's measurements instead. */
const youngAge = 15 * minute

/** If `fit` is set, the plots leave out the time before the first data. */
function Answer({ h, until, fit }: { h: History; until: string; fit: boolean }) {
  const audit = useRead(
    may.view() && urlOf("listAudit", { since: h.since, until, sort: "-time", limit: maxChanges, no_bookkeeping: true }),
    { on: until ? [] : ["devices", "gateways", "other"], gap: 10_000, every: Infinity },
  )
  const changes = (audit.data ?? []).filter(r => bearsOn(r, h)),
    to = Date.parse(h.until)
  const young = fit && !h.device && !h.gateway && !!h.created && to - Date.parse(h.created) < youngAge
  const load = useRead(young && may.watch() && urlOf("listLoad"), { on: ["gateways"], gap: 2000, every: 10_000 }).data
  const samples = useMemo(() => {
    const now = overview.peek().data?.now
    if (young && load && now) return lastDaySamples(now, load, h)
    const all = recordedSamples(h, until ? Math.max(to, Date.now()) : to)
    return fit ? trimmed(all) : all
  }, [h, fit, load])
  const from = Math.max(Date.parse(h.since), Math.min(samples[0]?.from ?? 0, to - minute)),
    span = to - from
  const omitted = h.omitted + Math.max(0, audit.total - maxChanges)
  return (
    <div class="stack">
      {h.warning && (
        <Note tone="warn">
          <Said text={h.warning} />
        </Note>
      )}
      <div class="period">
        <div>
          <h2>
            {h.device ? "Device " + h.device : h.gateway ? "Gateway " + h.gateway : "The cluster"}, {moment(from)} to{" "}
            {until ? moment(to) : "now"}
          </h2>
          <small>
            Point or use the arrow keys for values; click or drag to zoom in. Amber lines mark trouble
            {may.view() && ", ticks on the axis mark changes"}.
          </small>
        </div>
        <div class="actions">
          <button onClick={() => zoom(from - span, from)}>Earlier</button>
          <button disabled={!until} onClick={() => zoom(to, to + span)}>
            Later
          </button>
          <button disabled={span <= 11 * minute} onClick={() => zoom(from + span / 3, to - span / 3)}>
            Zoom in
          </button>
          <button onClick={() => zoom(from - span, to + span)}>Zoom out</button>
        </div>
      </div>
      {samples.length > 0 && <HistoryPlots h={h} samples={samples} changes={changes} since={from} until={to} />}
      {!h.device && <Busiest h={h} until={until} />}
      {h.device && <Sessions key={h.device + h.since} sessions={h.sessions ?? []} />}
      {audit.error?.code != "unreachable" && <Trouble error={audit.error} />}
      <Events h={h} changes={changes} />
      {omitted > 0 && <Note>Up to {number(omitted)} older entries are omitted. Choose a shorter or an earlier period.</Note>}
    </div>
  )
}

function HistoryPlots({
  h,
  changes,
  ...plot
}: {
  h: History
  samples: Sample[]
  changes: AuditRecord[]
  since: number
  until: number
}) {
  const bands = useMemo(
    () => (h.device ? deviceBands(plot.samples) : bandsOf(plot.samples, h.gateway)),
    [plot.samples, gateways.value.length],
  )
  function devices(s: Sample) {
    if (s.at) return "" // a measurement, not an average
    if (s.to < Date.parse(h.until) || s.to - s.from >= h.step * 1000) return `on average over ${duration(s.to - s.from)}`
    return s.to - s.from < minute ? "now" : "on average so far"
  }
  const traffic = (s: Sample) => `${rate(s.rx)} in, ${rate(s.tx)} out; ${bytes(h.rx + h.tx)} in total`,
    loss = (s: Sample) => `${number(s.line!.lost)} of ${count(s.line!.packets, "packet")}`,
    roundTrip = () => "the slowest handshake"
  return (
    <Plots
      {...plot}
      bands={bands}
      marks={useMemo(() => marksOf(h.events), [h])}
      changes={changes.map(r => Date.parse(r.time))}
      details={h.device ? { traffic, loss, roundTrip } : { devices, traffic }}
      onZoom={zoom}
    />
  )
}

/** A timestamp that links to the half hour around it. */
const Moment = ({ time }: { time: string }) => (
  <a class="moment" href={linkWith({ last: "", ...around(time) })} title="Zoom in on this time">
    {seconds(time)}
    <small>{date(time)}</small>
  </a>
)

/** Lists the devices with the most traffic. The gateway reads the records of all devices for that, so the list is renewed seldom. */
function Busiest({ h, until }: { h: History; until: string }) {
  const query = { of: params.value.of ?? "", since: h.since, until, top: 10 }
  const read = useRead(urlOf("showHistory", query), { on: [], every: until ? Infinity : 60_000 })
  const rows = read.data?.busiest ?? []
  return rows.length ? (
    <Card title="Busiest devices">
      <Table
        rows={rows}
        id={d => d.id || `${d.rx} ${d.tx}`}
        empty={null}
        columns={[
          {
            head: "Device",
            class: "name",
            cell: d => (d.name ? <a href={linkWith({ of: "device/" + d.name })}>{d.name}</a> : "Removed, or has a new key"),
          },
          { head: "Download", class: "end", cell: d => bytes(d.tx) },
          { head: "Upload", class: "end", cell: d => bytes(d.rx) },
        ]}
      />
    </Card>
  ) : null
}

function Sessions({ sessions }: { sessions: SessionRecord[] }) {
  const [offset, setOffset] = useState(0)
  const causes: Record<string, string> = { "": "connecting", spread: "sharing the load" }
  return (
    <Card title="Where it was connected">
      <Table
        rows={[...sessions].reverse().slice(offset, offset + pageSize)}
        id={s => s.from + s.gateway}
        empty={<Empty title="Not connected in this period" />}
        columns={[
          { head: "From", cell: s => <Moment time={s.from} /> },
          { head: "Until", cell: s => (s.until ? <Moment time={s.until} /> : "now") },
          {
            head: "Gateway",
            class: "prose",
            cell: s => (
              <>
                {s.gateway}
                <small>by {causes[s.cause] ?? s.cause}</small>
              </>
            ),
          },
          { head: "Connected from", class: "md", cell: s => s.endpoint || "–" },
          { head: "Path", class: "md", cell: s => `${s.proxied ? "relayed" : "direct"}, MTU ${s.mtu}` },
        ]}
      />
      <Pager offset={offset} total={sessions.length} onMove={setOffset} />
    </Card>
  )
}

function Events({ h, changes }: { h: History; changes: AuditRecord[] }) {
  const { only = "" } = params.value
  const settings = useSettings()
  const [page, setPage] = useState({ of: params.value, offset: 0 }),
    offset = page.of == params.value ? page.offset : 0
  const row = (key: string, time: string, trouble: boolean, icon: Children, what: Children) => ({
    at: Date.parse(time),
    item: (
      <li key={key} class={trouble ? "warn" : "idle"}>
        <Moment time={time} />
        <div class="finding">
          {icon}
          <div>{what}</div>
        </div>
      </li>
    ),
  })
  const events = (h.events ?? []).filter(e => e.trouble || !only)
  const rows = [
    ...events.map(e =>
      row(
        e.time + e.kind + e.text,
        e.time,
        e.trouble,
        <Icon name={e.trouble ? "warn" : e.kind == "alert resolved" ? "ok" : "idle"} />,
        <>
          {e.trouble && <span class="unseen">Trouble: </span>}
          {(e.kind == "firing" || e.kind == "alert resolved") && <b>{e.kind == "firing" ? "Alert" : "Alert resolved"}: </b>}
          {readable(e.text)}
        </>,
      ),
    ),
    ...(only == "trouble" ? [] : changes).map(r =>
      row(
        r.hash,
        r.time,
        false,
        <Icon name="settings" />,
        <>
          <What record={r} settings={settings} />
          <small>
            by {r.actor} at {r.gateway}
          </small>
        </>,
      ),
    ),
  ]
    .sort((a, b) => a.at - b.at)
    .reverse()
  const troubles = events.filter(e => e.trouble).length
  return (
    <Card
      title="What happened"
      lead={`${troubles ? count(troubles, "sign") : "No sign"} of trouble${
        may.view() ? `, and ${count(changes.length, "change")} by administrators` : ""
      }. The newest is first.`}
      actions={
        <select aria-label="Events to show" value={only} onChange={e => go(linkWith({ only: e.currentTarget.value }))}>
          <option value="">Everything</option>
          {may.view() && <option value="causes">Trouble and changes</option>}
          <option value="trouble">Only trouble</option>
        </select>
      }>
      {rows.length ? (
        <ul class="timeline audit">{rows.slice(offset, offset + pageSize).map(r => r.item)}</ul>
      ) : (
        <Empty title={only ? "No trouble was recorded in this period" : "Nothing was recorded in this period"}>
          <p>Zoom out{h.device ? "" : ", or look at the device of somebody who complained"}.</p>
        </Empty>
      )}
      <Pager offset={offset} total={rows.length} onMove={offset => setPage({ of: params.value, offset })} />
    </Card>
  )
}
