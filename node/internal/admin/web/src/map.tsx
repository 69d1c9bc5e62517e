// The map of the cluster: links on the left, gateways in the middle, and networks and branches on the right.
// A large cluster has too many links to draw, so its map is a grid of tiles.
import { useState } from "preact/hooks"
import { urlOf } from "./api"
import { BranchState, useBranches } from "./branches"
import { More } from "./form"
import { count, duration, names, number } from "./format"
import { gateways, overview, useRead } from "./live"
import { deviceLink } from "./route"
import { byName, colourOf, groups, isLarge } from "./series"
import type { Device, Exit, Gateway, GatewayLink as Link, Network } from "./types"
import { Card, type Children, State, Table, type Tone, Trouble } from "./ui"

/** With more gateways than this, only the links of the selected gateway are labelled. */
const fewGateways = 4
const maxNetworks = 16
const maxBranches = 8

const linkStates: Record<string, [tone: Tone, text: string]> = {
  direct: ["ok", "direct"],
  fallback: ["warn", "WireGuard blocked"],
  trunk: ["warn", "through the trunk"],
  relayed: ["warn", "relayed"],
  down: ["fail", "down"],
  unknown: ["idle", "no data"],
}
const linkTone = (l: Link) => linkStates[l.state][0]
const exitTone = (e: Exit): Tone => (e.health == "healthy" ? "ok" : e.rank ? "warn" : "fail")
const roundTrip = (l: Link) => (l.round_trip_ms == null ? "" : l.round_trip_ms < 0.1 ? "<0.1 ms" : duration(l.round_trip_ms))
const nameOf = (id: string) => gateways.value.find(g => g.id == id)?.name ?? id
const stateOf = (l: Link) => linkStates[l.state][1] + (l.relay && " by " + nameOf(l.relay))
const touches = (l: Link, id: string) => l.from == id || l.to == id

/** Returns the middle of a row, in percent of the map's height. */
const rowMiddle = (row: number, rows: number) => (100 * (row + 0.5)) / rows

function summary(links: Link[]) {
  if (!links.length) return "A single gateway has no links."
  const states = Object.entries(linkStates).flatMap(([state, [, text]]) => {
    const n = links.filter(l => l.state == state).length
    return n
      ? [
          n == links.length && n > 1
            ? "all " + text
            : `${number(n)} ${state == "fallback" || state == "unknown" ? "with " : ""}${text}`,
        ]
      : []
  })
  const slowest = links.reduce((a, b) => ((b.round_trip_ms ?? 0) > (a.round_trip_ms ?? 0) ? b : a))
  const longest =
    roundTrip(slowest) &&
    ` The longest round trip is ${roundTrip(slowest)}, between ${nameOf(slowest.from)} and ${nameOf(slowest.to)}.`
  return `${count(links.length, "link")}: ${names(states)}.${longest}`
}

/** `state` shows a gateway's state. */
export function ClusterMap({ state }: { state: (g: Gateway) => Children }) {
  const read = useRead(urlOf("listLinks"), { on: ["gateways"], gap: 1000, every: 4000 }),
    networks = useRead(urlOf("listNetworks"), { on: ["gateways", "other"], gap: 1000, every: 4000 }).data ?? []
  const { branches, total } = useBranches(maxBranches),
    routed = networks.length + branches.length > 0
  const [chosen, setChosen] = useState<string>()
  const all = gateways.value.toSorted((a, b) => byName(a.site, b.site) || byName(a.name, b.name)),
    rows = new Map(all.map((g, i) => [g.id, i]))
  if (!all.length) return null
  const links = (read.data ?? []).filter(l => rows.has(l.from) && rows.has(l.to)),
    many = all.length > fewGateways
  const selected = [chosen, overview.value.data?.status.id].find(id => id && rows.has(id)) ?? all[0].id
  const Box = many ? "button" : "div"
  const node = (g: Gateway) => (
    <li key={g.id}>
      <Box class="node" {...(many && { "aria-pressed": g.id == selected, onClick: () => setChosen(g.id) })}>
        <b title={g.name}>
          <i style={{ color: colourOf(g.name) }} />
          {g.name}
        </b>
        <small>
          {state(g)}
          {g.site && (!isLarge() || groups.value.length == 1) && <span class="md"> · {g.site}</span>}
        </small>
        {isLarge() && g.state == "alive" && <LinksOf id={g.id} links={links} selected={selected} />}
      </Box>
    </li>
  )
  return (
    <Card title="Map" lead={read.data ? summary(links) + (many ? " Choose a gateway to see its round trips." : "") : "Loading…"}>
      {read.error?.code != "unreachable" && <Trouble error={read.error} />}
      {isLarge() ? (
        <div class="map tiles">
          {groups.value.map(([group, members]) => (
            <>
              <h3>{group}</h3>
              <ul aria-label={group}>{all.filter(g => members.includes(g.name)).map(node)}</ul>
            </>
          ))}
          {routed && <h3>Networks and branches</h3>}
          {routed && <Networks networks={networks} branches={branches} rows={rows} />}
        </div>
      ) : (
        <div class={`map ${many ? "many" : ""} ${all.length > 1 ? "linked" : ""} ${routed ? "routed" : ""}`}>
          {all.length > 1 && <Arcs links={links} rows={rows} selected={many ? selected : undefined} />}
          <ul aria-label="Gateways">{all.map(node)}</ul>
          {routed && <Networks networks={networks} branches={branches} rows={rows} selected={many ? selected : undefined} />}
        </div>
      )}
      {(networks.length > maxNetworks || total > maxBranches) && (
        <a href="#/networks">
          {names(
            [
              networks.length > 0 && count(networks.length, "network"),
              total > 0 && `${number(total)} ${total == 1 ? "branch" : "branches"}`,
            ].filter(s => s !== false),
          )}{" "}
          in all
        </a>
      )}
      {links.length > 0 && (
        <More label={many ? `Links of ${nameOf(selected)} as a table` : "Links as a table"}>
          <LinkTable links={links.filter(l => !many || touches(l, selected))} />
        </More>
      )}
    </Card>
  )
}

/** Shows a gateway's link to the selected gateway, and counts its links to running gateways that are not direct. */
function LinksOf({ id, links, selected }: { id: string; links: Link[]; selected: string }) {
  const own = links.filter(l => touches(l, id)),
    link = id != selected && own.find(l => touches(l, selected))
  const absent = gateways.value.filter(g => g.state != "alive"),
    faults = own.filter(l => l.state != "direct" && l.state != "unknown" && !absent.some(g => touches(l, g.id))).length
  return (
    <>
      {link && <small title={stateOf(link)}>{[roundTrip(link), linkStates[link.state][1]].filter(Boolean).join(" · ")}</small>}
      {faults > 0 && (
        <small>
          <State tone="warn">{count(faults, "link")} not direct</State>
        </small>
      )}
    </>
  )
}

interface Layout {
  rows: Map<string, number> // by gateway ID
  selected?: string // the gateway whose lines stand out; if unset, all lines do
}

/** Draws each link as an arc between its gateways. The farther apart they are listed, the wider the arc. */
function Arcs({ links, rows, selected }: Layout & { links: Link[] }) {
  const arcs = links.map(link => {
    const [a, b] = [rows.get(link.from)!, rows.get(link.to)!].sort((a, b) => a - b)
    const reach = selected ? 28 + (70 * (b - a)) / (rows.size - 1) : (80 * (b - a)) / Math.max(rows.size - 1, 1.5)
    const top = rowMiddle(a, rows.size),
      bottom = rowMiddle(b, rows.size)
    // The arcs of one gateway are labelled at their other ends, where there is more room than at their apexes.
    const label = selected
      ? { right: "6px", top: (rows.get(selected) == a ? bottom : top) + "%" }
      : { left: 100 - reach + "%", top: (top + bottom) / 2 + "%" }
    const path = `M100 ${top}A${reach} ${(bottom - top) / 2} 0 0 0 100 ${bottom}`
    return { link, path, label, faint: !!selected && !touches(link, selected) }
  })
  return (
    <div class="lines" aria-hidden="true">
      <Lines lines={arcs.map(a => ({ ...a, tone: linkTone(a.link) }))} />
      {arcs.map(
        ({ link, label, faint }) =>
          !faint && (
            <span class={linkTone(link)} style={label} title={stateOf(link)}>
              {roundTrip(link) || linkStates[link.state][1]}
              {roundTrip(link) && link.state != "direct" && <small>{link.relay ? "relayed" : "blocked"}</small>}
            </span>
          ),
      )}
    </div>
  )
}

/** Draws paths in a square of 100 by 100 that is stretched to the column. Faint lines lie behind the others. */
const Lines = ({ lines }: { lines: { path: string; tone: Tone; faint: boolean }[] }) => (
  <svg viewBox="0 0 100 100" preserveAspectRatio="none">
    {lines
      .toSorted((a, b) => +b.faint - +a.faint)
      .map(l => (
        <path d={l.path} class={l.tone + (l.faint ? " faint" : "")} />
      ))}
  </svg>
)

/**
 * Shows the networks, each near its exits, with a line to each exit. If there are too many, those with faults are preferred.
 * The branches follow, each with a line to its gateway.
 */
function Networks({ networks, branches, rows, selected }: Layout & { networks: Network[]; branches: Device[] }) {
  const shown = networks
    .map(network => {
      const exits = (network.exits ?? []).filter(e => rows.has(e.id))
      const near = exits.reduce((sum, e) => sum + rows.get(e.id)!, 0) / (exits.length || 1)
      return { ...network, exits, near, faults: exits.filter(e => exitTone(e) != "ok").length }
    })
    .sort((a, b) => b.faults - a.faults)
    .slice(0, maxNetworks)
    .sort((a, b) => a.near - b.near || byName(a.name, b.name))
  const served = branches
    .map(d => ({ ...d, at: gateways.value.find(g => g.name == d.gateway)?.id }))
    .sort((a, b) => (rows.get(a.at!) ?? rows.size) - (rows.get(b.at!) ?? rows.size) || byName(a.name, b.name))
  const line = (gateway: string, row: number, tone: Tone) => {
    const from = rowMiddle(rows.get(gateway)!, rows.size),
      to = rowMiddle(row, shown.length + served.length)
    return { path: `M0 ${from}C50 ${from} 50 ${to} 100 ${to}`, tone, faint: !!selected && gateway != selected }
  }
  const lines = [
    ...shown.flatMap((n, i) => n.exits.map(e => line(e.id, i, exitTone(e)))),
    ...served.flatMap((d, i) => (d.at ? line(d.at, shown.length + i, d.silent_since ? "fail" : "ok") : [])),
  ]
  return (
    <>
      <div class="lines exits" aria-hidden="true">
        <Lines lines={lines} />
      </div>
      <ul aria-label="Networks and branches">
        {shown.map(n => {
          const exits = n.exits.map(e => `${e.gateway}: ${e.health}`).join(", ")
          return (
            <li key={n.name}>
              <a class="node network" href="#/networks" title={`${n.prefixes?.join(", ")}\n${exits}`}>
                <b>{n.name}</b>
                <small>
                  <State
                    tone={n.faults == n.exits.length ? (n.exits.some(e => e.rank) ? "warn" : "fail") : n.faults ? "warn" : "ok"}>
                    {n.faults > 0 && `${n.exits.length - n.faults} of `}
                    {count(n.exits.length, "exit")}
                  </State>
                  <span class="md"> · {n.prefixes?.join(", ")}</span>
                  <span class="unseen">({exits})</span>
                </small>
              </a>
            </li>
          )
        })}
        {served.map(d => (
          <li key={d.id}>
            <a class="node network" href={deviceLink(d.id)} title={"Branch with " + d.networks?.join(", ")}>
              <b>{d.name}</b>
              <small>
                <BranchState device={d} />
                <span class="md"> · branch · {d.networks?.join(", ")}</span>
              </small>
            </a>
          </li>
        ))}
      </ul>
    </>
  )
}

function LinkTable({ links }: { links: Link[] }) {
  const ends = (l: Link) => names([nameOf(l.from), nameOf(l.to)].sort(byName))
  return (
    <Table
      rows={links.toSorted((a, b) => byName(ends(a), ends(b)))}
      id={l => l.from + l.to}
      columns={[
        { head: "Between", cell: ends },
        { head: "State", class: "prose exits", cell: l => <State tone={linkTone(l)}>{stateOf(l)}</State> },
        { head: "Round trip", class: "end", cell: l => roundTrip(l) || "–" },
      ]}
    />
  )
}
