"""Access tokens and CA files mean the same as they do to the command line."""

import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

from quorate.transport.access import TlsFiles, header_source

FORMS = [
    lambda text: text.encode("utf-8-sig"),
    lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    lambda text: ("\ufeff" + text).encode("utf-16-be"),
    lambda text: text.replace("\n", "\r\n").encode(),
    lambda text: text.strip().encode(),
]


class FilesTest(unittest.TestCase):
    def setUp(self):
        directory = tempfile.mkdtemp()
        self.addCleanup(shutil.rmtree, directory)
        self.file = Path(directory, "file")

    def new_ca(self, name):
        command = f"openssl req -x509 -newkey ed25519 -nodes -subj /CN={name} -keyout".split()
        return subprocess.run([*command, self.file], capture_output=True, text=True).stdout

    def count_trusted(self, content):
        self.file.write_bytes(content)
        return len(TlsFiles(str(self.file), None, None).context().get_ca_certs())

    def test_an_access_token_may_be_saved_in_every_form(self):
        expected = {"Authorization": "Bearer token"}
        self.assertEqual(header_source("token\n", None, None)(), expected)
        for save in FORMS:
            self.file.write_bytes(save("token\n"))
            self.assertEqual(header_source(None, str(self.file), None)(), expected)

    def test_a_ca_file_never_loses_a_certificate(self):
        old = self.new_ca("old")
        new = self.new_ca("new")
        for save in FORMS:
            for text in [old + new, old.strip() + new, f"{old}\ufeff  {new}"]:
                self.assertEqual(self.count_trusted(save(text)), 2)
        for text in [f"{old}#{new}", f"{old[:99]}\n{new}", old + "\0".join(new), ""]:
            with self.assertRaises(ValueError):
                self.count_trusted(text.encode())
