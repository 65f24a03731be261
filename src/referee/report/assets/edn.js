// Writes events of a history in EDN, the Clojure notation that Jepsen uses for its histories.
//
//   {"type": "ok", "f": "read", "value": [1, null]}
//   becomes {:type :ok, :f :read, :value [1 nil]}

/** Writes one event. Its type, its function and a named process become keywords, as in Jepsen. */
export function eventToEdn(event) {
  const fields = Object.entries(event).map(([name, value]) => {
    const isNamedProcess = name === "process" && typeof value === "string";
    const isKeyword = name === "type" || name === "f" || isNamedProcess;
    return `${ednKeyword(name)} ${isKeyword ? `:${value}` : valueToEdn(value)}`;
  });
  return `{${fields.join(", ")}}`;
}

function valueToEdn(value) {
  if (value === null) return "nil";
  if (Array.isArray(value)) return `[${value.map(valueToEdn).join(" ")}]`;
  if (typeof value !== "object") return JSON.stringify(value);

  const fields = Object.entries(value).map(
    ([key, inner]) => `${keyToEdn(key)} ${valueToEdn(inner)}`,
  );
  return `{${fields.join(", ")}}`;
}

/** Writes a key as a keyword if its characters allow that, and otherwise as a string. */
function keyToEdn(key) {
  return /^[A-Za-z][A-Za-z0-9_-]*$/.test(key) ? ednKeyword(key) : JSON.stringify(key);
}

const ednKeyword = (name) => `:${name.replaceAll("_", "-")}`;
