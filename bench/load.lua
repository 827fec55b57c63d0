-- The wrk script for every workload except queues. It prints one line of JSON. Settings come from the environment:
--   TARGETS      a file with one request target per line; requests cycle through them
--   METHOD, ACCEPT, TOKEN ("none" sends no Authorization header)
--   BODY_LINE, LINES   the body is BODY_LINE, or LINES copies of it with line feeds
--   FEATURES     comma-separated names from `features` below
--   PER_REQUEST  the number of records that each request counts for
--   DELAY_MS     a connection's mean pause between requests
-- Any status of 400 or above counts as a failure, and invalidates the result.
local function env(name, default) return os.getenv(name) or default end

local method, line, lines = env("METHOD", "GET"), env("BODY_LINE", ""), tonumber(env("LINES", "0"))
local per_request, delay_ms = tonumber(env("PER_REQUEST", "1")), tonumber(env("DELAY_MS", "0"))
local body = nil
if line ~= "" then body = lines == 0 and line or string.rep(line .. "\n", lines) end

local VARIANTS = 20000  -- Requests are prepared in advance, so that wrk uses little CPU during the run.
local COUNTER = "########"  -- Replaced when a request is sent, so that no idempotency key is used twice.

local function hex(digits)
  return (string.rep("x", digits / 4):gsub("x", function() return string.format("%04x", math.random(1, 0xffff)) end))
end

local features = {
  library = function(r)
    r.headers["User-Agent"], r.headers["Connection"] = "python-requests/2.32.3", "keep-alive"
    r.headers["Accept"], r.headers["Accept-Encoding"] = r.headers["Accept"] or "*/*", "gzip, deflate"
    r.headers["Content-Type"] = r.body and "application/json"
  end,
  request_id = function(r) r.headers["X-Request-Id"] = hex(32) end,
  traceparent = function(r) r.headers["traceparent"] = "00-" .. hex(32) .. "-" .. hex(16) .. "-01" end,
  idempotency_key = function(r) r.headers["Idempotency-Key"] = hex(24) .. COUNTER end,
  sizes = function(r) r.body = string.rep("x", math.random(40, 239)) end,
  key = function(r, n) r.target = r.target .. (r.target:find("?", 1, true) and "&" or "?") .. "key=user" .. n .. "%40example.org" end,
}

local function prepare(target, n)
  local r = {target = target, headers = {}, body = body}
  if env("TOKEN", "dev") ~= "none" then r.headers["Authorization"] = "Bearer " .. env("TOKEN", "dev") end
  if env("ACCEPT", "") ~= "" then r.headers["Accept"] = env("ACCEPT") end
  for name in env("FEATURES", ""):gmatch("[^,]+") do features[name](r, n) end
  local text = wrk.format(method, r.target, r.headers, r.body)
  local at = text:find(COUNTER, 1, true)
  return at and {text:sub(1, at - 1), text:sub(at + #COUNTER)} or {text}
end

local prepared, sent = {}, 0

function init()
  math.randomseed(tonumber(env("SEED", "1")))
  local targets = {}
  for target in io.lines(env("TARGETS")) do targets[#targets + 1] = target end
  local count = env("FEATURES", "") == "" and #targets or math.max(#targets, VARIANTS)
  for n = 1, count do prepared[n] = prepare(targets[(n - 1) % #targets + 1], n) end
end

function request()
  local parts = prepared[sent % #prepared + 1]
  sent = sent + 1
  return parts[2] and parts[1] .. string.format("%08x", sent) .. parts[2] or parts[1]
end

if delay_ms > 0 then
  function delay() return math.floor(delay_ms + math.random()) end
end

function done(summary, latency)
  local seconds = summary.duration / 1e6
  local e = summary.errors
  io.write(string.format(
    '{"requests_per_s":%.0f,"records_per_s":%.0f,"p50_ms":%.3f,"p99_ms":%.3f,"max_ms":%.1f,"mb_per_s":%.1f,"failed":%d,"requests":%d}\n',
    summary.requests / seconds, per_request * summary.requests / seconds, latency:percentile(50) / 1000, latency:percentile(99) / 1000,
    latency.max / 1000, summary.bytes / seconds / 1e6, e.connect + e.status + e.read + e.write + e.timeout, summary.requests))
end
