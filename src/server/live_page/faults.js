// What a visitor can do to the cluster: cut and heal links, kill, pause and start nodes.

const DROP = { drop: true, delay_ms: 0, loss: 0 };

/**
 * Cuts and heals links. `wanted(one, other)` returns true to cut a link, false to heal it, and
 * null to leave it. Both ends drop what passes, so that a cut holds while one end is restarted.
 */
async function setLinks(wanted) {
  const set = async (server) => {
    const { ok, body } = await call(server.url, "GET", "/v1/faults");
    if (!ok) return;
    const peers = { ...body.peers };
    for (const peer of ids().filter((other) => other !== server.id)) {
      const cut = wanted(Math.min(server.id, peer), Math.max(server.id, peer));
      if (cut) peers[peer] = { outgoing: DROP, incoming: DROP };
      if (cut === false) delete peers[peer];
    }
    const answer = await call(server.url, "PUT", "/v1/faults", { peers });
    if (answer.ok) server.faults = answer.body.peers;
    else complain(`Server ${server.id} did not take the change: ${answer.body.title}`);
  };
  await Promise.all([...servers.values()].filter((server) => server.faults && isUp(server)).map(set));
  draw();
}

const toggleLink = (one, other) => {
  const cut = !isCut(one, other);
  return setLinks((a, b) => (a === one && b === other ? cut : null));
};

/** Cuts these nodes off from all others. Earlier cuts stay. */
async function cutOff(side) {
  await prepare();
  await setLinks((one, other) => (side.includes(one) !== side.includes(other) ? true : null));
}

const heal = () => setLinks(() => false);

/** Kills, pauses, resumes or restarts nodes. */
async function act(action, nodes) {
  await Promise.all(nodes.map((id) => call(control, "POST", `/nodes/${id}/${action}`)));
  await look();
  draw();
}
