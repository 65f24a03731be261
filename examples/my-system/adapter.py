import json, socket, sys, threading
from xmlrpc.client import ServerProxy

socket.setdefaulttimeout(2)
printing = threading.Lock()


def sql(statement, *values):
    with ServerProxy(f"http://{sys.argv[1]}:{sys.argv[2]}", allow_none=True) as server:
        # By default, this library retries a request after a lost connection.
        server("transport").request = server("transport").single_request
        return server.sql(statement, *values)


def handle(type, key=None, owner=None, prefix=None, **_):
    if type == "init":
        return {}
    if type == "ready":
        sql("SELECT 1")
        return {}
    if type == "create":
        [(owner, creates)] = sql("INSERT INTO entries (key, owner) VALUES (?, ?) ON CONFLICT "
                                 "DO UPDATE SET creates = creates + 1 RETURNING owner, creates", key, owner)
        return {"created": creates == 1, "owner": owner}
    if type == "remove":
        rows = sql("DELETE FROM entries WHERE key = ? AND owner = ifnull(?, owner) RETURNING key", key, owner)
        return {"removed": bool(rows)}
    if type == "read":
        rows = sql("SELECT owner FROM entries WHERE key = ?", key)
        return {"owner": rows[0][0] if rows else None}
    if type == "list":
        return {"keys": [key for key, in sql("SELECT key FROM entries WHERE instr(key, ?) = 1", prefix)]}
    return {"type": "error", "code": 10, "text": "not supported"}


def respond(request):
    body = request["body"]
    try:
        reply = {"type": body["type"] + "_ok", **handle(**body)}
    except ConnectionRefusedError:
        reply = {"type": "error", "code": 11, "text": "connection refused"}  # not applied
    except Exception as error:
        reply = {"type": "error", "code": 13, "text": repr(error)}  # unknown
    reply["in_reply_to"] = body["msg_id"]
    with printing:
        print(json.dumps({"src": request["dest"], "dest": request["src"], "body": reply}), flush=True)


for line in sys.stdin:
    threading.Thread(target=respond, args=[json.loads(line)]).start()
