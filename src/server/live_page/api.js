// Calls to the nodes, and their event streams.

/** The user's access token. It is stored nowhere else. */
let accessToken = "";
const NO_ANSWER = { title: "The server does not answer.", outcome: "unknown" };

export const sleep = (ms) =>
  new Promise((resolve) => {
    setTimeout(resolve, ms);
  });
const authHeaders = () => (accessToken ? { Authorization: `Bearer ${accessToken}` } : {});

export function setAccessToken(token) {
  accessToken = token;
}

/** Sends a call to one node. The status is 0 if no answer came. */
export async function call(url, method, path, body, timeout = 1500) {
  const options = { method, headers: authHeaders(), cache: "no-store", signal: AbortSignal.timeout(timeout) };
  if (body) options.body = JSON.stringify(body);
  try {
    const response = await fetch(url + path, options);
    return { ok: response.ok, status: response.status, body: await response.json() };
  } catch {
    return { ok: false, status: 0, body: NO_ANSWER };
  }
}

/** Reads a stream of events until it ends. EventSource could not send a token. */
export async function readEvents(url, path, signal, onEvent) {
  const response = await fetch(url + path, { headers: authHeaders(), cache: "no-store", signal });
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
