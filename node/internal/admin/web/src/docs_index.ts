// Ranks the sections of the documentation for a search.
import MiniSearch from "minisearch"
import { stemmer } from "stemmer"

/** A heading and the text below it; see docSection in docs.go. */
export interface Section {
  url: string
  page: string
  heading: string
  text: string
}

export interface Match extends Section {
  terms: string[] // the terms of the section that have matched
}

const stopWords = new Set(
  "a an and are as at be by can do does for from how i if in is it my of on or our s that the to we what with".split(" "),
)

/** The words in each line count as the first word, which the documentation prefers. */
const synonyms = [
  "address ip",
  "administrator admin",
  "alert notification notify",
  "certificate cert ssl",
  "configuration config",
  "forgotten forgot forget",
  "gateway server",
  "iphone ios ipad",
  "kubernetes k8s",
  "login logon signin",
  "mfa 2fa totp otp",
  "openid oidc",
  "opentofu terraform",
  "remove delete",
  "speed bandwidth",
  "stolen theft",
  "update upgrade",
  "user employee staff",
]
const preferred = new Map(
  synonyms.map(line => line.split(" ").map(stemmer)).flatMap(stems => stems.map(stem => [stem, stems[0]] as const)),
)

/** Splits text into words at even indexes, and their separators at odd indexes. */
export const split = (text: string) => text.split(/([^\p{L}\p{N}]+)/u)

const stems = new Map<string, string>() // a cache: most words occur many times

/** Returns the term under which a word is indexed; "" for a stop word. */
export function termOf(word: string) {
  if (!stems.has(word)) stems.set(word, stopWords.has(word.toLowerCase()) ? "" : stemmer(word))
  const stem = stems.get(word)!
  return preferred.get(stem) ?? stem
}

/** Returns the directory of a section's page; "" for a guide. */
export const directoryOf = (section: Section) => section.url.split("/").slice(0, -1).join("/")

/** Weights by directory. Most readers want to get something done. */
const weights: Record<string, number> = { "": 1.6, design: 0.5 }

const maxMatches = 20
const maxOfPage = 2

/** Indexes the sections, and returns a function that finds the best matches of a query. */
export async function newIndex(sections: Section[]) {
  const index = new MiniSearch({
    fields: ["title", "page", "text"],
    tokenize: text => split(text).filter((_, i) => i % 2 == 0),
    processTerm: termOf,
  })
  const documents = sections.map((s, id) => ({ ...s, id, title: s.heading || s.page }))
  await index.addAllAsync(documents, { chunkSize: 100 })
  const known = new Set([...stems.keys()].map(termOf))
  return (query: string): Match[] => {
    const results = index.search(query, {
      boost: { title: 2.5 },
      boostDocument: id => weights[directoryOf(sections[id])] ?? 1,
      // A word that occurs nowhere is incomplete or misspelt.
      prefix: term => !known.has(term),
      fuzzy: term => !known.has(term) && term.length > 4 && 0.2,
    })
    const matches: Match[] = []
    for (const { id, terms } of results) {
      const section = sections[id]
      if (matches.filter(m => m.page == section.page).length < maxOfPage) matches.push({ ...section, terms })
      if (matches.length == maxMatches) break
    }
    return matches
  }
}
