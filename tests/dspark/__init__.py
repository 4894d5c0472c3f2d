"""The tests of the package `dspark`, in a folder for each of its packages."""
