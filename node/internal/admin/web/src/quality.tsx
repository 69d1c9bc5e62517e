// The quality of the line to a device.
import { useState } from "preact/hooks"
import { call, may } from "./api"
import { attempt } from "./dialog"
import { count, duration, number, percent } from "./format"
import { historyLink } from "./route"
import type { Device, Ping } from "./types"
import { Card, Checks, Facts } from "./ui"

export function LineQuality({ device: d }: { device: Device }) {
  const [ping, setPing] = useState<Ping>(),
    [busy, setBusy] = useState(false),
    q = d.quality
  async function run() {
    setPing(undefined)
    setBusy(true)
    await attempt(async () => setPing(await call("pingDevice", d.id)))
    setBusy(false)
  }
  if (!q) return null
  return (
    <Card
      title="Line quality"
      lead="Measured from the device's own packets. The loss of the download takes pings."
      actions={
        <>
          <a class="button" href={historyLink({ of: "device/" + d.name })}>
            Plots
          </a>
          {may.operate() && (
            <button disabled={busy} onClick={run}>
              {busy ? "Pinging…" : "Ping"}
            </button>
          )}
        </>
      }>
      <Facts
        of={{
          "Upload loss": q.packets
            ? `${percent(q.loss_percent)}: ${number(q.lost)} of ${count(q.packets, "packet")} in the last 30 to 60 s`
            : "unknown: the device has just moved, or has sent too little in the last minute",
          "Download loss":
            q.download_loss_percent == null
              ? "unknown: only branches and always-on devices are pinged, and only while Prometheus reads the metrics"
              : `about ${percent(q.download_loss_percent)} in the last 10 minutes`,
          "Round trip": q.round_trip_ms
            ? `${duration(q.round_trip_ms)} at the last handshake`
            : "unknown until the next handshake",
          MTU: `${q.mtu} bytes`,
        }}
      />
      <div class="ping" role="status">
        {ping && <Checks checks={checksOf(ping)} />}
      </div>
    </Card>
  )
}

function checksOf(p: Ping) {
  const all = p.round_trips_ms ?? []
  const text =
    `${all.length} of ${p.sent} pings from ${p.gateway} were answered` +
    (all.length
      ? `, in ${duration(all[all.length >> 1])} (${duration(all[0])} to ${duration(all.at(-1)!)}). The largest had ${p.largest} bytes`
      : "")
  return [
    { result: all.length == p.sent ? "ok" : "warn", text, hint: "" },
    ...(p.finding ? [{ result: "warn", text: p.finding, hint: p.hint, advice: p.advice }] : []),
  ]
}
