// Browser storage. If the browser refuses it (blocked cookies, no space), values are kept in
// memory for as long as the page is open.

class Kept {
  /** @type {"sessionStorage" | "localStorage"} */
  #area;
  #inMemory = new Map();

  /** @param {"sessionStorage" | "localStorage"} area */
  constructor(area) {
    this.#area = area;
  }

  /** @returns {string | null} */
  get(name) {
    if (this.#inMemory.has(name)) return this.#inMemory.get(name);
    try {
      return window[this.#area].getItem(name);
    } catch {
      return null;
    }
  }

  // A value stored as JSON; null if it is missing or damaged.
  json(name) {
    try {
      return JSON.parse(this.get(name));
    } catch {
      return null;
    }
  }

  /** @param {string} value */
  set(name, value) {
    this.#inMemory.delete(name);
    try {
      window[this.#area].setItem(name, value);
    } catch {
      this.#inMemory.set(name, value);
    }
  }

  // Whether the value survives a reload.
  lasts(name) {
    return !this.#inMemory.has(name);
  }

  remove(name) {
    this.#inMemory.delete(name);
    try {
      window[this.#area].removeItem(name);
    } catch {
      // The browser refuses storage, so nothing was stored there.
    }
  }

  // Removes every value whose name begins with `prefix`.
  removeAll(prefix) {
    const names = [...this.#inMemory.keys()];
    try {
      names.push(...Object.keys(window[this.#area]));
    } catch {
      // The browser refuses storage, so all values are in memory.
    }
    for (const name of names) if (name.startsWith(prefix)) this.remove(name);
  }
}

export const inTab = new Kept("sessionStorage");
export const inBrowser = new Kept("localStorage");
