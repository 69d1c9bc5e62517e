#compdef gatemesh
# Completes the commands, flags and names of gatemesh, and otherwise file names.
local -a choices=(${(f)"$(${words[1,CURRENT-1]} --generate-bash-completion 2>/dev/null)"})
[[ $PREFIX == -* ]] || choices=(${choices:#-*})
compadd -a choices || _files
