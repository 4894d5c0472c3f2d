"""What dspark keeps on disk: the work of `dspark pull`, `ls` and `rm`."""
