// The report as a PDF: its texts and tables are in report.json, its figures are files of their own.
#import "own_text.typ": own-text, spans
#let report = json("report.json")
#let grey = luma(90)
// A name such as that of a graph can have many commas without spaces, where a line can end.
#let breakable(name) = name.replace(",", ",\u{200b}")

#set document(title: report.title, author: report.author, date: none)
#set page(paper: "a4", margin: (x: 18mm, y: 20mm), numbering: "1 / 1")
#set text(size: 10pt, lang: "en")
#set par(justify: true)
#set table(stroke: none, inset: (x: 4pt, y: 3.5pt))
#show heading.where(level: 1): set text(size: 13pt)
#show heading.where(level: 2): set text(size: 11pt)
#show heading: set block(above: 1.6em, below: 0.8em)
#show raw.where(block: true): it => block(width: 100%, fill: luma(244), inset: 6pt, radius: 2pt, text(size: 8.5pt, it))

#par(justify: false, text(size: 17pt, weight: "bold", hyphenate: false, report.title))
#if report.author != "" { block(below: 1.6em, text(size: 11pt, report.author)) }

// Two in a row, with the charts on one level and the captions below them. A broad one has its own row.
#let paired(figures) = figures.fold((), (rows, one) => {
  let has-room = rows.len() > 0 and rows.last().len() == 1 and not rows.last().first().broad
  if has-room and not one.broad { rows.last().push(one) } else { rows.push((one,)) }
  rows
})
#let captioned(label, body) = block(width: 100%, above: 0.8em, {
  set par(justify: false)
  text(size: 8.5pt)[*#label*. #body]
})
// Each has its `picture`, `label` and `caption`, and says whether it is `broad`.
#let pictures(figures) = for pair in paired(figures) {
  block(breakable: false, above: 6mm, below: 6mm, grid(
    columns: (1fr,) * pair.len(), column-gutter: 6mm, row-gutter: 0.8em,
    ..pair.map(one => align(center + bottom, one.picture)),
    ..pair.map(one => captioned(one.label, one.caption)),
  ))
}
// The author's figures have plain numbers. If there are some, the others get a prefix.
#let drawn(one) = (
  picture: image(one.file, format: "pdf", alt: one.alt),
  label: [#counter("figure").step()Figure #report.figure_prefix#context counter("figure").display()],
  caption: [*#one.title*. #one.caption],
  broad: one.broad,
)
#let small(body) = par(text(size: 8.5pt, fill: grey, hyphenate: false, body))

// Each column is as wide as its cells and as the longest word of its heading, and they share the rest of the page.
// If there is too little room, the names in the first column wrap. Only then do the others.
#let widths(header, rows, room) = {
  let widest(bodies) = calc.max(..bodies.map(body => measure(body).width)) + 9pt
  let needed = header.enumerate().map(((column, name)) => widest(
    name.split(" ").map(strong) + rows.map(row => [#row.at(column)]),
  ))
  needed.first() = calc.min(needed.first(), calc.max(room / 5, room - needed.slice(1).sum(default: 0pt)))
  let spare = room - needed.sum()
  if spare >= 0pt { return needed.map(width => width + spare / needed.len()) }
  needed.map(width => calc.min(width, room / 4) / 1pt * 1fr)
}

// A row may begin a group, which has a heading. In a grid, only the first of several lines has a name.
#let table-row(row, is-grid) = {
  let (name, ..rest) = row.cells
  if is-grid and name != "" { (table.hline(stroke: 0.5pt),) }
  if row.group != "" { (table.hline(stroke: 0.5pt), table.cell(colspan: row.cells.len(), text(fill: grey, row.group))) }
  let details = if row.details != "" { linebreak() + text(size: 7pt, fill: grey, row.details) }
  ([#breakable(name)#details], ..rest.map(cell => [#cell]))
}
#let ruled((header, names, is-grid, rows, words)) = {
  let is-long = rows.len() > 25
  let measured = rows.map(row => (row.cells.first() + linebreak() + text(size: 7pt, row.details), ..row.cells.slice(1)))
  block(breakable: is-long, sticky: words != "" and not is-long, {
    set text(size: if header.len() > 9 { 7.5pt } else { 8.5pt })
    set par(justify: false)
    layout(page => table(
      columns: widths(header, measured, page.width),
      align: (column, row) => (if column == 0 or names.at(column) { left } else { right }) + (if row == 0 { bottom } else { top }),
      table.hline(),
      table.header(..header.map(name => strong(name))),
      table.hline(stroke: 0.5pt),
      ..rows.map(row => table-row(row, is-grid)).flatten(),
      table.hline(),
    ))
  })
  if words != "" { small(words) }
}

#let formulas(needed) = block(breakable: false, above: 1.8em)[
  == Speedup and scaling efficiency
  One worker needs the time $T_1$ to train on $N$ samples, and $n$ workers need $T_n$. Evaluations do not count as time.
  $ "speedup" S = T_1 / T_n wide "efficiency" E = S / n = T_1 / (n dot T_n) wide "throughput" = N / T_n $
  The ideal is $S = n$ and $E = 100 thin %$. The communication share is the part of $T_n$ in which an average worker
  communicates or waits instead of computing.
  #if needed.target [For the speedup to a target, $T_1$ and $T_n$ are the times until the target is reached.]
  #if needed.weak [In weak scaling, each of the $n$ workers has $N$ samples, so that $E = T_1 slash T_n$.]
]

#let pairs(columns, rows) = {
  set par(justify: false)
  block(breakable: false, spacing: 0.5em, text(size: 8.5pt, table(
    columns: columns, inset: (x: 0pt, y: 2.5pt), column-gutter: 4mm,
    ..rows.map(((name, value)) => (text(fill: grey, breakable(name)), [#value])).flatten(),
  )))
}

// How to set each kind of item of pdf.py. Their strings stay text: never pass one to eval.
#let kinds = (
  heading: item => heading(level: item.level, item.text),
  headline: item => par(text(size: 11pt, item.text)),
  finding: item => par(item.text),
  point: item => list.item(item.text),
  problem: item => list.item(item.text),
  note: item => small(item.text),
  table: ruled,
  figures: item => pictures(item.figures.map(drawn)),
  command: item => {
    if item.words != "" { block(sticky: true, item.words) }
    raw(item.text, block: true)
  },
  "named command": item => pairs((1fr, 5fr), ((item.words, text(size: 8pt, raw(item.text))),)),
  facts: item => pairs((auto, 1fr), item.pairs),
  terms: item => block(text(size: 8.5pt, terms(..item.pairs.map(((name, about)) => terms.item(name, about))))),
  formulas: formulas,
)
#let items(all) = for item in all { kinds.at(item.kind)(item) }

// Without a width, an image keeps its size, as far as it fits into the text and into a third of a page.
#let own-image(one) = layout(room => {
  let sized(width) = image(one.image.content, format: one.image.format, width: width)
  let (width, height) = measure(sized(auto))
  let wanted = if one.width == none { calc.min(width, 9cm * (width / height)) } else { room.width * one.width / 100 }
  sized(calc.min(wanted, room.width, 22cm * (width / height)))
})
#let own-figure(one) = {
  let own = (label: one.label, caption: spans(one.caption), broad: false)
  if "image" in one { return own + (picture: own-image(one)) }
  let ours = drawn(report.placed.at(one.address))
  let caption = if one.caption == () { ours.caption } else [#own.caption \ #text(fill: grey, ours.caption)]
  ours + (label: one.label, caption: caption)
}
#let own-table(one) = {
  let ours = report.placed.at(one.address)
  let caption = if one.caption == () { strong(ours.title) } else { spans(one.caption) }
  block(sticky: true, above: 6mm, below: 0.8em, captioned(one.label, caption))
  ruled(ours)
  v(2mm)
}
#let exhibits(all) = if all.first().kind == "table" { all.map(own-table).join() } else { pictures(all.map(own-figure)) }

#own-text(report.before, exhibits)

#if report.heading != "" { heading(report.heading) }

#items(report.results)

#own-text(report.after, exhibits)

= Appendix

#items(report.appendix)
