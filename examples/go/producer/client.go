package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"math/rand"
	"net/http"
	"net/url"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
)

const (
	attemptTimeout = 7 * time.Second // longer than a node's default timeout of 5 seconds
	retryTimeout   = time.Minute     // shorter than the two minutes for which a node remembers every idempotency key
)

// Error describes a failed request.
type Error struct {
	Status     int           `json:"-"` // 0 if there was no response
	RetryAfter time.Duration `json:"-"`
	Code       string        `json:"error"`
	Message    string        `json:"message"`
	Outcome    string        `json:"outcome"` // "not_applied" or "unknown"
}

func (e *Error) Error() string {
	return fmt.Sprintf("%s (outcome: %s)", e.Message, e.Outcome)
}

// Temporary reports whether the request may succeed later, or on another node.
func (e *Error) Temporary() bool {
	return e.Status < 400 || e.Status == 408 || e.Status == 429 || e.Status >= 500
}

// A Client sends requests to an ayder node or cluster, with retries. It is safe for concurrent use.
type Client struct {
	nodes   []string
	token   string
	current atomic.Int32
	http    http.Client
}

// NewClient returns a client for the nodes in AYDER_URL, with the token in AYDER_TOKEN.
func NewClient() *Client {
	return &Client{
		nodes: strings.Split(getenv("AYDER_URL", "http://127.0.0.1:1109"), ","),
		token: getenv("AYDER_TOKEN", "dev"),
		http: http.Client{
			Timeout:       attemptTimeout,
			CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
		},
	}
}

// Post sends a request that is safe to repeat, and decodes the response into result.
// Cancelling ctx ends the retries, but does not interrupt a request that has been sent.
func (c *Client) Post(ctx context.Context, path string, query url.Values, body []byte, result any) error {
	// net/http drops the token when it follows a redirect to another host, so ask followers to forward instead.
	target := path + "?forward=1&" + query.Encode()
	deadline := time.Now().Add(retryTimeout)
	backoff := 50 * time.Millisecond
	mayHaveApplied := false
	for {
		node := c.current.Load()
		request, err := http.NewRequest(http.MethodPost, strings.Trim(c.nodes[node], " /")+target, bytes.NewReader(body))
		if err != nil {
			return err
		}
		failure := c.attempt(request, result)
		if failure == nil {
			return nil
		}
		// A rejected retry says nothing about the attempts before it.
		if mayHaveApplied || failure.Outcome != "not_applied" {
			mayHaveApplied, failure.Outcome = true, "unknown"
		}
		delay := failure.RetryAfter + time.Duration(rand.Int63n(int64(backoff)))
		if !failure.Temporary() || delay > time.Until(deadline) {
			return failure
		}
		c.current.Store((node + 1) % int32(len(c.nodes)))
		if !pause(ctx, delay) {
			return failure
		}
		if backoff < time.Second {
			backoff *= 2
		}
	}
}

func (c *Client) attempt(request *http.Request, result any) *Error {
	request.Header.Set("Authorization", "Bearer "+c.token)
	response, err := c.http.Do(request)
	if err != nil {
		return &Error{Message: err.Error()}
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err != nil {
		return &Error{Message: err.Error()}
	}
	if response.StatusCode == http.StatusOK && json.Unmarshal(body, result) == nil {
		return nil
	}
	seconds, _ := strconv.Atoi(response.Header.Get("Retry-After"))
	failure := &Error{Status: response.StatusCode, RetryAfter: time.Duration(seconds) * time.Second}
	if json.Unmarshal(body, failure) != nil { // such as a proxy's error page
		failure.Message = fmt.Sprintf("no usable response from %s: %s", request.URL, response.Status)
	}
	return failure
}

// pause sleeps, and returns false if ctx was cancelled first.
func pause(ctx context.Context, duration time.Duration) bool {
	timer := time.NewTimer(duration)
	defer timer.Stop()
	select {
	case <-ctx.Done():
	case <-timer.C:
	}
	return ctx.Err() == nil
}

// getenv returns an environment variable, or fallback if it is empty.
func getenv(name, fallback string) string {
	if value := os.Getenv(name); value != "" {
		return value
	}
	return fallback
}
