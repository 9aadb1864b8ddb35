"""What the gate needs beside its scripts in .ci, and the tests of those scripts."""
