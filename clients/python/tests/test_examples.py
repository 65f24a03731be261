"""The long-running examples in the docs release what they hold on SIGTERM."""

import re
from pathlib import Path

from .servers import SOON, ClusterTest, start_cluster

DOCS = Path(__file__).parents[3] / "docs"


class ExamplesTest(ClusterTest):
    def endpoints(self):
        return start_cluster(self.addCleanup, 1).urls

    def test_each_example_hands_over_on_sigterm(self):
        for page in ["clients/python.md", "guides/recipes.md"]:
            text = (DOCS / page).read_text(encoding="utf-8")
            text = re.sub(r"http://127.0.0.1:740\d", self.urls[0], text)
            programs = re.findall(r"stays open -->\n```python\n(.*?)```", text, re.DOTALL)
            self.assertGreaterEqual(len(programs), 3)
            unbuffered = "import sys; sys.stdout.reconfigure(line_buffering=True)\n"
            processes = [self.process(unbuffered + program, self.urls) for program in programs]
            for process in processes:
                self.assertTrue(process.stdout.readline())
                process.terminate()
            codes = [process.wait(SOON) for process in processes]
            for mode in ["cp", "ap"]:
                self.assertEqual(self.client(mode).view().entries, [], page)
            self.assertEqual(set(codes), {0})

    def test_the_example_of_checkpoints_continues_where_it_has_stopped(self):
        text = (DOCS / "guides/checkpoints.md").read_text(encoding="utf-8")
        text = re.sub(r"http://127.0.0.1:740\d", self.urls[0], text)
        [program] = re.findall(r"```python\n(.*?)```", text, re.DOTALL)
        for first in [0, 300]:
            printed, errors = self.process(program, self.urls).communicate(timeout=SOON)
            self.assertEqual(printed, f"imported the rows {first} to {first + 300}\n", errors)
