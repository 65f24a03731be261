"""Stores the state of the real OpenTofu through an agent in `cp`, and in a real Consul."""

import json

from harness import Agent, Cluster, Consul, ProgramTest, doc_block, until

PAGE = "docs/guides/coming-from-consul.md"
# The state has the input of the resource `padding` twice. Each creation of a resource is logged.
RESOURCES = """
variable "count_of_servers" {}

resource "terraform_data" "padding" {
  input = file("padding")
  provisioner "local-exec" { command = "echo padding >>created" }
}

resource "terraform_data" "server" {
  count = var.count_of_servers
  provisioner "local-exec" { command = "echo server-${count.index} >>created" }
}
"""
VALUE_LEN_MAX = 512 * 1024


class Project:
    """A directory of OpenTofu, whose state in `system` has about `state_len` bytes."""

    def __init__(self, box, system, state_len):
        self._box = box
        self.dir = box.dir / f"project-{system.port}"
        self.dir.mkdir()
        backend = doc_block("hcl", 'backend "consul"', {8500: system.port}, PAGE)
        (self.dir / "main.tf").write_text(backend + RESOURCES)
        (self.dir / "padding").write_text("x" * (state_len // 2))
        (self.dir / "created").touch()
        self.tofu("init", "-no-color")

    def tofu(self, *arguments, check=True):
        return self._box.run("tofu", *arguments, cwd=self.dir, check=check)

    def apply(self, servers, check=True):
        flags = ["-no-color", "-auto-approve", f"-var=count_of_servers={servers}"]
        return self.tofu("apply", *flags, check=check)

    def created(self):
        return sorted((self.dir / "created").read_text().split())

    def outcome(self):
        """Applies three times, and returns the exit codes and the resources that were created."""
        codes = [self.apply(servers, check=False).returncode for servers in [1, 1, 2]]
        return codes, self.created()


class State(ProgramTest):
    def setUp(self):
        self.agent = Agent(self.box, "cp", Cluster(self.box).urls)

    def test_a_state_of_400_kb_is_kept_and_each_resource_is_created_once(self):
        project = Project(self.box, self.agent, 400_000)
        project.apply(servers=1)
        self.assertIn("0 added, 0 changed, 0 destroyed", project.apply(servers=1).stdout)
        self.assertIn("1 added, 0 changed, 0 destroyed", project.apply(servers=2).stdout)
        self.assertEqual(project.created(), ["padding", "server-0", "server-1"])

        state = project.tofu("state", "pull").stdout
        self.assertGreater(len(state), 400_000)
        self.assertEqual(len(json.loads(state)["resources"]), 2)

    def test_a_state_above_the_limit_of_a_value_has_the_same_outcome_as_on_consul(self):
        ours = Project(self.box, self.agent, 3 * VALUE_LEN_MAX)
        theirs = Project(self.box, Consul(self.box), 3 * VALUE_LEN_MAX)
        self.assertEqual(ours.outcome(), theirs.outcome())
        self.assertEqual(ours.created(), ["padding", "server-0", "server-1"])

    def test_a_second_apply_is_rejected_while_the_first_holds_the_lock(self):
        project = Project(self.box, self.agent, 1000)
        # This apply holds the lock while it waits for a confirmation.
        first = self.box.start("tofu", "apply", "-var=count_of_servers=1", cwd=project.dir)
        until("the first apply asks", lambda: "Enter a value" in first.output())
        second = project.apply(servers=1, check=False)
        self.assertIn("Error acquiring the state lock", second.stderr)
        self.assertEqual(project.created(), [])
