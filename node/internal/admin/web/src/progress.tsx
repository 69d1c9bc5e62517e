// The progress of a change of many devices.
import { signal } from "@preact/signals"
import { call } from "./api"
import { count, number } from "./format"
import type { Progress } from "./types"

/** The progress of the running change; undefined if there is none. */
export const progress = signal<Progress | undefined>(undefined)

/** Waits for a change, and meanwhile polls its progress. */
export async function withProgress<T>(change: Promise<T>) {
  let running = true
  async function poll() {
    const p = running && (await call("showProgress").catch(() => undefined))
    if (!running) return
    if (p && p.total) progress.value = p
    setTimeout(poll, 250)
  }
  setTimeout(poll, 150) // a quick change shows no progress
  try {
    return await change
  } finally {
    running = false
    progress.value = undefined
  }
}

export function ProgressBar() {
  const p = progress.value
  if (!p) return null
  return (
    <label class="progress">
      {p.done ? <progress value={p.done} max={p.total} /> : <progress />}
      <small>{p.done ? `${number(p.done)} of ${count(p.total, "device")}` : `Checking ${count(p.total, "device")}…`}</small>
    </label>
  )
}
