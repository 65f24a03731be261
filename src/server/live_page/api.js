// HTTP requests to the nodes, and their event streams.

/** The user's access token. It is stored nowhere else. */
let accessToken = "";
/** The origins that may receive the access token. A compromised node could advertise any URL. */
const trustedOrigins = new Set([location.origin]);
const NO_RESPONSE = { title: "The server does not respond.", outcome: "unknown" };

export const sleep = (ms) =>
  new Promise((resolve) => {
    setTimeout(resolve, ms);
  });

/** Returns the origin of a URL, or null if it has none. */
export function originOf(url) {
  try {
    const { origin, protocol } = new URL(url);
    return ["http:", "https:"].includes(protocol) ? origin : null;
  } catch {
    return null;
  }
}

/** Returns whether the user still has to consent to sending the access token to this URL. */
export const needsConsent = (url) => Boolean(accessToken) && !trustedOrigins.has(originOf(url));
export const trustOrigin = (origin) => trustedOrigins.add(origin);

/** Sends a request. This is the only place where the access token leaves the page. */
function send(url, options) {
  const headers = accessToken && !needsConsent(url) ? { Authorization: `Bearer ${accessToken}` } : {};
  // The list of leases has those that linger only on request.
  if (url.includes("/v1/cp/leases?")) headers["Quorate-Hidden"] = "true";
  return fetch(url, { ...options, headers, cache: "no-store", redirect: "error" });
}

export function setAccessToken(token) {
  accessToken = token;
}

/** Sends a request to one node. The status is 0 if there was no response. */
export async function call(url, method, path, body, timeout = 1500) {
  const options = { method, signal: AbortSignal.timeout(timeout) };
  if (body) options.body = JSON.stringify(body);
  try {
    const response = await send(url + path, options);
    return { ok: response.ok, status: response.status, body: await response.json() };
  } catch {
    return { ok: false, status: 0, body: NO_RESPONSE };
  }
}

/** Reads a stream of events until it ends. EventSource cannot send an access token. */
export async function readEvents(url, path, signal, onEvent) {
  const response = await send(url + path, { signal });
  if (!response.ok) return;
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  try {
    for (let text = ""; ; ) {
      const { done, value } = await reader.read();
      if (done) return;
      const events = (text + value).split("\n\n");
      text = events.pop();
      for (const event of events) {
        const field = (name) =>
          event
            .split("\n")
            .find((line) => line.startsWith(`${name}: `))
            ?.slice(name.length + 2);
        if (field("data")) onEvent(field("event"), JSON.parse(field("data")));
      }
    }
  } finally {
    reader.cancel().catch(() => {});
  }
}
