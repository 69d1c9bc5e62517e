# Completes the commands, flags and names of gatemesh, and file names.
complete -c gatemesh -a '(gatemesh (commandline -opc)[2..] --generate-bash-completion 2>/dev/null)'
