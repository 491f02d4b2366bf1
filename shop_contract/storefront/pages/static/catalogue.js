// Looks up designs in a catalogue.

/** @import { Catalogue, Design, Sku } from "./types.js" */

/**
 * The price and stock of a design; one that the catalogue lacks is not for sale.
 * @param {Catalogue} catalogue
 * @param {Design} design
 * @returns {Sku}
 */
export function find(catalogue, { shape, size, scent }) {
  const found = catalogue.skus.find((sku) => sku.shape === shape && sku.size === size && sku.scent === scent);
  return found ?? { shape, size, scent, price: 0n, stock: 0 };
}
