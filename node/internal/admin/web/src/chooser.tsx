// A list that is searched in the browser, and whose chosen rows get one action.
import { useMemo, useState } from "preact/hooks"
import { count, number } from "./format"
import { type Children, type Column, Empty, Pager, pageSize, Search, Table } from "./ui"

interface Props<T> {
  rows: T[]
  noun: string
  id: (row: T) => string
  name: (row: T) => string
  text: (row: T) => string // what the search covers
  columns: (Column<T> | false)[]
  empty: Children
  filters?: Children // beside the search
  action?: [label: string, run: (rows: T[]) => void] // without an action the rows have no checkboxes
}

export function Chooser<T>({ rows, noun, id, name, text, columns, empty, filters, action }: Props<T>) {
  const [search, setSearch] = useState(""),
    [offset, setOffset] = useState(0),
    [ids, setIDs] = useState(new Set<string>())
  const matches = useMemo(() => {
    const words = search.toLowerCase().split(/\s+/)
    return rows.filter(row => words.every(word => text(row).toLowerCase().includes(word)))
  }, [rows, search])
  const page = matches.slice(offset, offset + pageSize),
    chosen = matches.filter(row => ids.has(id(row))) // no action affects a row that the search hides
  function choose(some: T[], on: boolean) {
    const next = new Set(ids)
    for (const row of some) on ? next.add(id(row)) : next.delete(id(row))
    setIDs(next)
  }
  function checkbox(row?: T) {
    const some = row ? [row] : page,
      n = some.filter(r => ids.has(id(r))).length
    return (
      <label>
        <input
          type="checkbox"
          aria-label={"Select " + (row ? name(row) : "this page")}
          checked={n == some.length}
          indeterminate={n > 0 && n < some.length}
          onChange={e => choose(some, e.currentTarget.checked)}
        />
      </label>
    )
  }
  return (
    <div>
      <div class="toolbar filters">
        <Search label={`Search ${noun}s`} value={search} onInput={q => (setSearch(q), setOffset(0))} />
        {filters}
      </div>
      <div class="card devices">
        {matches.length > 0 && (
          <div class={chosen.length ? "selected some" : "selected"} role="group" aria-label="Selection">
            <span role="status">{chosen.length ? <b>{number(chosen.length)} selected</b> : count(matches.length, noun)}</span>
            {action && chosen.length < matches.length && (
              <button class="quiet all" onClick={() => choose(matches, true)}>
                Select all {number(matches.length)}
              </button>
            )}
            {action && chosen.length > 0 && (
              <div class="inline">
                <button class="primary" onClick={() => action[1](chosen)}>
                  {action[0]}
                </button>
              </div>
            )}
          </div>
        )}
        <Table
          rows={page}
          id={id}
          columns={columns}
          pick={action && checkbox}
          empty={search ? <Empty icon="search" title={`No ${noun} matches`} /> : empty}
        />
        <Pager offset={offset} total={matches.length} onMove={setOffset} />
      </div>
    </div>
  )
}
