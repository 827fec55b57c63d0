-- Makes load.lua send the prepared request in the file REQUEST, with ######## replaced by a counter.
dofile(os.getenv("LOAD_LUA"))

local before, after = io.open(os.getenv("REQUEST"), "rb"):read("*a"):match("^(.*)########(.*)$")
local sent = 0

function request()
  sent = sent + 1
  return before .. string.format("%08x", sent) .. after
end
