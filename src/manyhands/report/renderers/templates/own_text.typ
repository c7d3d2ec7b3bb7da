// Sets the blocks of own_text.py. Their strings stay text: never pass one to eval.
#let styles = (code: raw, em: emph, s: strike, strong: strong)
#let sides = (left: left, center: center, right: right)

// Its font is a little larger than that of the text.
#let formula(one) = {
  let (svg, width, height, depth) = one.formula
  if one.kind == "formula" {
    block(width: 100%, layout(room => {
      let wide = calc.min((0.95em * width).to-absolute(), room.width)
      align(center, image(svg, format: "svg", width: wide, alt: one.text))
    }))
  } else {
    let overlap = calc.min(0.95 * depth, 0.35) * 1em // with the gap below the line, which an index should not widen
    let drawn = image(svg, format: "svg", height: 0.95em * height, alt: one.text)
    box(baseline: 0.95em * depth - overlap, inset: (top: -0.1em, bottom: -overlap), drawn)
  }
}

// Styles are sorted, so code comes first, which needs a string.
#let span(one) = if "formula" in one { formula(one) } else {
  one.styles.fold(one.text, (body, name) => styles.at(name)(body))
}
#let spans(all) = [#for one in all [#span(one)]]

// `exhibits` sets images, and the report's figures and tables.
#let own-text(blocks, exhibits) = [#for one in blocks {
  if one.kind == "heading" {
    heading(level: one.level, spans(one.spans))
  } else if one.kind == "paragraph" {
    par(spans(one.spans))
  } else if one.kind == "formula" {
    formula(one)
  } else if one.kind == "exhibits" {
    exhibits(one.exhibits)
  } else if one.kind == "list" {
    let items = one.items.map(item => { set par(spacing: 0.65em); own-text(item, exhibits) })
    if one.start == none { list(..items) } else { enum(start: one.start, ..items) }
  } else if one.kind == "quote" {
    block(inset: (left: 8pt, y: 2pt), stroke: (left: 1pt + luma(190)), own-text(one.blocks, exhibits))
  } else if one.kind == "table" {
    set text(size: 8.5pt)
    set par(justify: false)
    table(
      columns: one.header.len(),
      align: one.align.map(side => sides.at(side)),
      table.hline(),
      table.header(..one.header.map(cell => strong(spans(cell)))),
      table.hline(stroke: 0.5pt),
      ..one.rows.map(row => row.map(spans)).flatten(),
      table.hline(),
    )
  } else if one.kind == "rule" {
    line(length: 100%, stroke: 0.5pt)
  } else {
    raw(one.text, block: true, lang: one.language)
  }
}]
