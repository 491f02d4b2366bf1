// Applies the reader's needs, makes tables sortable, and unfolds details for printing.

/** Grey out the setups that fall short, and mark the cheapest of the others. */
function showChoice(table) {
  const ticks = table.querySelectorAll("input:checked");
  const needs = [...ticks].map((tick) => tick.closest("tr"));
  const load = table.tFoot.querySelector("input").valueAsNumber;
  const cells = [...table.tFoot.querySelectorAll("td")];
  const shortfalls = cells.map(({ cellIndex, dataset }) =>
    [
      dataset.shortfall,
      ...needs.map((row) => row.cells[cellIndex].dataset.shortfall),
      load > Number(dataset.loadMax) && dataset.loadShortfall,
    ].find(Boolean),
  );
  const ranks = cells.map((cell) => Number(cell.dataset.rank));
  const best = Math.min(...ranks.filter((_, index) => !shortfalls[index]));
  cells.forEach((cell, index) => {
    const shortfall = shortfalls[index];
    const isChosen = !shortfall && ranks[index] === best;
    cell.textContent = shortfall ?? (isChosen ? "Your choice" : "Fits, but costs more");
    for (const row of table.rows) {
      row.cells[cell.cellIndex]?.classList.toggle("out", Boolean(shortfall));
      row.cells[cell.cellIndex]?.classList.toggle("chosen", isChosen);
    }
  });
  table.querySelector("output").value = best < Infinity ? "" : "No target fits.";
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
