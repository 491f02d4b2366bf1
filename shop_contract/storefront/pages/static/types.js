// Types that the storefront's modules share. Only the type checker reads this file.

/**
 * @typedef {{shape: number, size: number, scent: number}} Design Indices into the catalogue.
 * @typedef {Design & {price: bigint, stock: number}} Sku A price of 0 means "not for sale".
 *
 * @typedef {object} Catalogue
 * @property {boolean} paused
 * @property {string[]} shapes
 * @property {string[]} sizes
 * @property {string[]} scents
 * @property {Sku[]} skus
 * @property {boolean} [isStale] Whether this is an old copy, served during an outage.
 *
 * @typedef {object} Order
 * @property {number} id
 * @property {string} buyer The buyer's account id.
 * @property {Design} design
 * @property {number} quantity
 * @property {bigint} unitPrice
 * @property {bigint} total
 * @property {number} placedAt Unix time in seconds.
 * @property {string} status
 * @property {number} deadline Unix time in seconds.
 *
 * @typedef {import("./app.js").App} App
 * @typedef {import("./worlds/central.js").CentralWorld & import("./worlds/chain.js").ChainWorld} World
 *   One of the two backends. Code checks `kind` before it uses a member that only one has.
 */

export {};
