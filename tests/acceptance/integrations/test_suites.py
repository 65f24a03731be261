"""Runs tooz's own test suite and a Celery worker, both unmodified, against an agent in `cp`."""

import os

from harness import Agent, Cluster, ProgramTest

PYTHON = f"{os.environ['QUORATE_PROGRAMS']}/suites/bin/python"

# The tests take about a minute. The five tests of the last class use files instead of the agent.
TOOZ_TESTS = [
    "tooz.tests.test_coordination",
    "tooz.tests.test_partitioner.TestPartitioner",
    "tooz.tests.test_partitioner.FileTestPartitioner",
]
TOOZ_TIMEOUT = 600

# The broker is a directory. The result backend keeps its default settings, so it stores each
# result with a session that lasts 24 hours.
CELERY_APP = """
from celery import Celery

app = Celery("tasks", broker="filesystem://")
app.conf.broker_transport_options = {"data_folder_in": "queue", "data_folder_out": "queue"}

@app.task
def add(a, b):
    return a + b
"""


class Libraries(ProgramTest):
    def setUp(self):
        agent = Agent(self.box, "cp", Cluster(self.box).urls)
        self.url = f"consul://{agent.address}"

    def test_tooz_passes_its_own_tests(self):
        env = {"TOOZ_TEST_URL": self.url, "PYTHONWARNINGS": "ignore"}
        suite = self.box.start(PYTHON, "-m", "unittest", *TOOZ_TESTS, env=env)
        self.assertEqual(suite.popen.wait(TOOZ_TIMEOUT), 0, suite.output())

        # As on Consul, 68 tests pass. The others need features that tooz's Consul driver lacks.
        self.assertIn("Ran 86 tests", suite.output())
        self.assertIn("OK (skipped=18)", suite.output())

    def test_celery_returns_the_result_of_a_task(self):
        self.box.write("tasks.py", CELERY_APP)
        (self.box.dir / "queue").mkdir()
        env = {"CELERY_RESULT_BACKEND": self.url}
        self.box.start(PYTHON, "-m", "celery", "--app=tasks", "worker", "--concurrency=1", env=env)

        caller = "import tasks; print(tasks.add.delay(19, 23).get(timeout=45))"
        self.assertEqual(self.box.run(PYTHON, "-c", caller, env=env).stdout, "42\n")
