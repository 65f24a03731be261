"""A client that is given a cluster id uses only the servers of that cluster."""

import urllib.request

import quorate

from .servers import SOON, ClusterTest, start_cluster


class ClusterIdTest(ClusterTest):
    def test_a_client_fails_over_from_a_server_of_another_cluster(self):
        other = start_cluster(self.addCleanup, 1)
        with urllib.request.urlopen(f"{self.urls[0]}/livez") as response:
            cluster_id = response.headers["Quorate-Cluster-Id"]

        def client():
            return quorate.Client(other.urls + self.urls, cluster_id=cluster_id, timeout=SOON)

        entry = client().register(self.name, "alice")
        unrestricted = quorate.Client(other.urls, cluster_id="", timeout=SOON)
        self.assertIsNone(unrestricted.whereis(self.name))
        with client().watch(names=[self.name], initial=True) as watch:
            self.assertEqual([found.token for found in next(iter(watch)).entries], [entry.token])

        # A candidate does not wait forever if all its endpoints belong to other clusters.
        misdirected = quorate.Client(other.urls, cluster_id=cluster_id, timeout=0.2)
        with self.assertRaises(quorate.NotApplied) as raised:
            misdirected.election(self.name, "bob").campaign(SOON)
        self.assertEqual(raised.exception.code, "wrong_cluster")

    def test_an_id_that_does_not_fit_in_a_header_is_rejected(self):
        with self.assertRaises(ValueError):
            quorate.Client(self.urls, cluster_id="a\r\nb")
