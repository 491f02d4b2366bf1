// Makes tables sortable, and unfolds the details for printing.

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
