// Applies the reader's needs, makes tables sortable, and unfolds details for printing.

/** Return a number field's value, or `fallback` if it is empty or absent. */
function numberIn(input, fallback) {
  return input?.value ? input.valueAsNumber : fallback;
}

/** Return what one target lacks for the reader's needs, and how badly. */
function judge(table, footer) {
  const { outage, load } = table.closest("form").elements;
  const { cellIndex, dataset } = footer;
  const shortfalls = dataset.shortfall ? [dataset.shortfall] : [];
  let severity = 0;
  for (const tick of table.querySelectorAll("input:checked")) {
    const row = tick.closest("tr");
    const cell = row.cells[cellIndex];
    const { outage: seconds, grade = 9, harm = 0 } = cell.dataset;
    if (seconds === undefined || Number(seconds) > numberIn(outage, Infinity)) {
      const fault = row.cells[0].textContent.trim();
      shortfalls.push(`${fault}: ${cell.textContent.trim()}`);
      severity += Number(grade) + Number(harm) / 2 + Number(seconds ?? 0) / 1e4;
    }
  }
  if (numberIn(load, 0) > Number(dataset.loadMax)) {
    shortfalls.push(`Peak: ${dataset.peak}`);
    severity += 1 - Number(dataset.loadMax) / load.valueAsNumber;
  }
  const title = table.rows[0].cells[cellIndex].textContent;
  const broken = dataset.shortfall ? 1 : 0;
  return { footer, title, shortfalls, broken, severity, rank: Number(dataset.rank) };
}

/** Name every target that qualifies, cheapest first, or else the closest one. */
function showChoice(table) {
  const targets = [...table.tFoot.querySelectorAll("td")].map((cell) =>
    judge(table, cell),
  );
  targets.sort(
    (a, b) =>
      a.broken - b.broken ||
      a.shortfalls.length - b.shortfalls.length ||
      a.severity - b.severity ||
      a.rank - b.rank,
  );
  const [best] = targets;
  for (const { footer, shortfalls, rank } of targets) {
    const isOut = shortfalls.length > 0;
    const isChosen = !isOut && rank === best.rank;
    footer.textContent = isOut ? "falls short" : isChosen ? "cheapest" : "qualifies";
    for (const row of table.rows) {
      row.cells[footer.cellIndex]?.classList.toggle("out", isOut);
      row.cells[footer.cellIndex]?.classList.toggle("chosen", isChosen);
    }
  }
  const fit = targets.filter(({ shortfalls }) => shortfalls.length === 0);
  table.closest("form").elements.choice.value = fit.length
    ? `Qualified, fewest servers first: ${fit.map(({ title }) => title).join("; ")}.`
    : `None qualifies. ${best.title} comes closest. ${best.shortfalls.join(". ")}.`;
}

const comparison = document.querySelector("#comparison:has(tfoot)");
if (comparison) {
  const form = comparison.closest("form");
  form.addEventListener("input", () => showChoice(comparison));
  form.addEventListener("submit", (event) => event.preventDefault());
  addEventListener("pageshow", () => showChoice(comparison));
  showChoice(comparison);
}

/** Compare two cells. Those without a figure come last in either direction. */
function compareCells(left, right, direction) {
  const leftHasFigure = "sort" in left.dataset;
  const rightHasFigure = "sort" in right.dataset;
  if (leftHasFigure !== rightHasFigure) {
    return leftHasFigure ? -1 : 1;
  }
  if (leftHasFigure) {
    return direction * (Number(left.dataset.sort) - Number(right.dataset.sort));
  }
  const options = { numeric: true };
  return direction * left.textContent.localeCompare(right.textContent, "en", options);
}

/** Sort each group of rows by the column of a header cell. */
function sortBy(header) {
  const table = header.closest("table");
  const column = header.cellIndex;
  const direction = header.getAttribute("aria-sort") === "ascending" ? -1 : 1;
  table.querySelector("[aria-sort]")?.removeAttribute("aria-sort");
  header.setAttribute("aria-sort", direction > 0 ? "ascending" : "descending");
  for (const group of table.tBodies) {
    const rows = [...group.rows].filter((row) => row.querySelector("td"));
    rows.sort((a, b) => compareCells(a.cells[column], b.cells[column], direction));
    group.append(...rows);
  }
}

for (const header of document.querySelectorAll("table.sortable thead th")) {
  const button = document.createElement("button");
  button.append(...header.childNodes);
  header.append(button);
  header.addEventListener("click", () => sortBy(header));
}

let unfolded = [];
addEventListener("beforeprint", () => {
  unfolded = [...document.querySelectorAll("details")].filter((part) => !part.open);
  for (const part of unfolded) {
    part.open = true;
  }
});
addEventListener("afterprint", () => {
  for (const part of unfolded) {
    part.open = false;
  }
});
