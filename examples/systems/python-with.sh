# Runs the first Python that has a module: the one on the PATH, or Debian's system Python.
#
#   sh python-with.sh MODULE ARGUMENT ...
module=$1
shift
for python in python3 /usr/bin/python3; do
    if "$python" -c "import importlib.util, sys; sys.exit(not importlib.util.find_spec('$module'))"; then
        exec "$python" -B "$@"
    fi
done
echo "no python3 has the module $module" >&2
exit 1
