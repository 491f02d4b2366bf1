"""Helpers that make the page's requests fail on demand.

`FAULTY_NETWORK` runs before the page and replaces its `fetch`. A `Fault` selects the
requests and their failure. Faults can advance the clock, so no test waits for a
timeout.
"""

from dataclasses import asdict, dataclass

from tests.browser import Shopper

FAULTY_NETWORK = """
window.faults = [];
{
  const [send, now] = [window.fetch, Date.now];
  let passed = 0;
  Date.now = () => now() + passed;
  window.fetch = async (url, init = {}) => {
    const request = `${init.method ?? "GET"} ${url} ${init.body ?? ""}`;
    const fault = window.faults.find(({ on }) => request.includes(on));
    if (!fault) return send(url, init);
    if (!fault.stays) window.faults.splice(window.faults.indexOf(fault), 1);
    const { takes_ms } = fault;
    if (fault.kills) window.faults.push({ on: "", stays: true, takes_ms });
    // Without its signal, the request arrives even if the page's timeout expires.
    if (fault.arrives) await (await send(url, { ...init, signal: null })).text();
    passed += takes_ms;
    if (!fault.status) throw new TypeError("Failed to fetch");
    return new Response(fault.body, { status: fault.status });
  };
}
"""

# A hidden page does not poll. Run this before the page, so that no poll is in flight
# when the test changes the shop. `document.hidden = false` starts the polling.
NO_POLLING = """
Object.defineProperty(document, "hidden", { writable: true, value: true });
"""
HOLD = """
const [send, on] = [window.fetch, arguments[0]];
const released = new Promise((resolve) => (window.release = resolve));
window.fetch = async (url, init = {}) => {
  if (!`${init.method} ${url}`.includes(on)) return send(url, init);
  window.fetch = send;
  const response = await send(url, init);
  window.isHeld = true;
  await released;
  return response;
};
"""


@dataclass(frozen=True)
class Fault:
    """A lost or replaced response for the next request whose method, URL or body
    contains `on`. With `stays` it affects all such requests until `heal`. With `kills`,
    no later request gets a response.
    """

    on: str
    arrives: bool = False  # whether the server still executes the request
    status: int = 0
    body: str = ""
    takes_ms: int = 0
    stays: bool = False
    kills: bool = False


def break_network(shopper: Shopper, *faults: Fault) -> None:
    script = "window.faults.push(...arguments)"
    shopper.driver.execute_script(script, *map(asdict, faults))


def heal(shopper: Shopper) -> None:
    """Remove all faults."""
    shopper.driver.execute_script("window.faults.length = 0")


def hold_response(shopper: Shopper, on: str) -> None:
    """Delay the response to the next request whose method and URL contain `on`, until
    `release_response` is called.
    """
    shopper.driver.execute_script(HOLD, on)


def until_held(shopper: Shopper) -> None:
    """Wait until the response that `hold_response` delays has reached the browser."""
    script = "return window.isHeld"
    shopper.until(lambda: shopper.driver.execute_script(script), "the held response")


def release_response(shopper: Shopper) -> None:
    shopper.driver.execute_script("window.release()")
