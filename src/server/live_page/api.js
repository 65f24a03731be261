// Calls to the nodes, and their streams.

/** The visitor's access token. It is kept in this variable alone. */
let token = "";
const NO_ANSWER = { title: "The server does not answer.", outcome: "unknown" };

const pause = (ms) => new Promise((resolve) => { setTimeout(resolve, ms); });
const headers = () => (token ? { Authorization: `Bearer ${token}` } : {});

/** Sends a call to one node. The status is 0 if no answer came. */
async function call(url, method, path, body, timeout = 1500) {
  const options = { method, headers: headers(), cache: "no-store", signal: AbortSignal.timeout(timeout) };
  if (body) options.body = JSON.stringify(body);
  try {
    const answer = await fetch(url + path, options);
    return { ok: answer.ok, status: answer.status, body: await answer.json() };
  } catch {
    return { ok: false, status: 0, body: NO_ANSWER };
  }
}

/** Reads a stream of events until it ends. EventSource could not send a token. */
async function readEvents(url, path, signal, onEvent) {
  const answer = await fetch(url + path, { headers: headers(), cache: "no-store", signal });
  if (!answer.ok) return;
  const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
  try {
    for (let text = ""; ;) {
      const { done, value } = await reader.read();
      if (done) return;
      const events = (text + value).split("\n\n");
      text = events.pop();
      for (const event of events) {
        const field = (name) => event.split("\n").find((line) => line.startsWith(`${name}: `))?.slice(name.length + 2);
        if (field("data")) onEvent(field("event"), JSON.parse(field("data")));
      }
    }
  } finally {
    reader.cancel().catch(() => {});
  }
}
